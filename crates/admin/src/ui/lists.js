'use strict';
/* The table of nodes, the moves, the explanation of a key's routing, and the events. */

const COLUMNS = [['id', 'Node'], ['level', 'State'], ['zone', 'Zone', 'wide'], ['primaries', 'Primary of', 'n'],
  ['owned', 'Copies', 'n wide'], ['per_second', 'Requests/s', 'n wide'], ['p90_ms', '9 of 10 within', 'n'],
  ['', 'Actions', 'wide']];
const SEVERITY = { bad: 0, warn: 1, busy: 2, fine: 3, note: 4 };
/* What the user has chosen, and the order of the rows on the page. */
const view = { sort: 'level', isDescending: false, rows: 12, find: '', order: [], events: 9 };

function sortBy(key) {
  const isDescending = view.sort === key ? !view.isDescending : !/^(id|zone|level)$/.test(key);
  Object.assign(view, { sort: key, isDescending, order: [] });
}

/* The nodes that match the search, in order. Rows keep their places while the pointer or the focus is among them, so
   that no button moves away from under it. */
function sortedNodes(S) {
  const { sort, isDescending, find } = view, sign = isDescending ? -1 : 1;
  // Of equally bad nodes, the one with more failures comes first.
  const value = (node) => (sort === 'level' ? SEVERITY[node.level] - node.failures / (node.failures + 1) : node[sort] ?? -1);
  const words = (n) => `${n.id} ${S.isList ? n.data : n.zone} ${n.word}`.toLowerCase();
  const found = S.nodes.filter((n) => words(n).includes(find.toLowerCase()));
  const place = new Map(view.order.map((id, i) => [id, i])), isInUse = $('rows').matches(':hover, :focus-within');
  const byValue = (a, b) => (value(a) < value(b) ? -sign : value(a) > value(b) ? sign : a.id < b.id ? -1 : 1);
  const byPlace = (a, b) => (place.get(a.id) ?? Infinity) - (place.get(b.id) ?? Infinity) || 0;
  found.sort((a, b) => (isInUse && byPlace(a, b)) || byValue(a, b));
  view.order = found.map((node) => node.id);
  return found;
}

function drawTable(S) {
  const found = sortedNodes(S), { sort, isDescending, rows, find } = view;
  show('cols', ...(S.isList ? SERVER_COLUMNS : COLUMNS).map(([key, name, kind = '']) => {
    const arrow = sort === key ? (isDescending ? ' ↓' : ' ↑') : '';
    const th = el('th', { className: kind, scope: 'col' },
      key ? button(name + arrow, 'sort', key) : el('span', { className: 'sr', textContent: name }));
    if (arrow) th.setAttribute('aria-sort', isDescending ? 'descending' : 'ascending');
    return th;
  }));
  const tops = { primaries: 1, per_second: 1, p90_ms: 4 * S.usual.p90_ms || 1 };
  for (const node of S.nodes) for (const key in tops) tops[key] = Math.max(tops[key], node[key] || 0);
  const longest = Math.max(...S.nodes.map((n) => Math.max(n.primaries, n.owned, n.per_second || 0)));
  $('rows').parentNode.classList.toggle('long', longest >= 1e6);
  const cell = (content, kind = '') => el('td', { className: kind }, content);
  const gauge = (node, key, text, kind = '') => {
    const inner = el('i');
    inner.style.width = Math.round((100 * (node[key] || 0)) / tops[key]) + '%';
    return el('td', { className: 'n ' + kind }, el('span', { className: 'gauge', 'aria-hidden': 'true' }, inner),
      el('span', { className: 'fig', textContent: text }));
  };
  const name = (node) => cell(button(node.id, 'node', node.id, { className: 'link' }));
  show('rows', ...found.slice(0, rows).map((node) => {
    if (S.isList) return el('tr', { 'data-k': node.id }, name(node), ...serverRow(S, node, cell, gauge));
    const mayGo = S.isClaimed && node.up && node.level !== 'note';
    const action = !mayGo ? 'Look at' : node.phase === 'active' ? 'Take out' : 'Keep';
    return el('tr', { 'data-k': node.id }, name(node),
      el('td', {}, icon(node.level), ' ' + node.word), cell(node.zone, 'wide'),
      gauge(node, 'primaries', num(node.primaries)), cell(num(node.owned), 'n wide'),
      gauge(node, 'per_second', rate(node), node.hot ? 'wide hot' : 'wide'),
      gauge(node, 'p90_ms', millis(node.p90_ms), node.slow ? 'hot' : ''),
      cell(button(action + ' …', 'node', node.id, { 'aria-label': `${action} ${node.id} …` }), 'wide'));
  }));
  const hidden = found.length - rows;
  const matches = find ? many(found.length, 'match', 'matches') : '';
  say($('shown'), hidden > 0 ? `${num(rows)} of ${num(found.length)}` : matches);
  $('more').hidden = hidden <= 0;
  say($('more'), `Show ${num(Math.min(100, hidden))} more`);
}

/* Why partitions wait for a node, and what to do. */
const AWAITED_WORDS = {
  disk_full: 'its disk is full; free space on it',
  disk_slow: 'its disk is slow; find the cause, or replace it',
  store_fails: 'its disk fails; replace it',
  not_ready: 'it is not ready yet',
  suspect: 'it does not answer',
  unknown: 'it is not ready yet',
};
function drawMoves(S, mayOrder) {
  const { moves } = S;
  $('moves').hidden = !moves;
  if (!moves) return;
  const { paused_by: pausedBy } = moves, ready = readyToMove(S);
  say($('pace'), paceOf(moves, ready));
  const end = (text) => el('span', { className: 'end soft', textContent: text });
  const receivers = ready ? S.nodes.filter((n) => n.gets).sort((a, b) => b.gets - a.gets) : [];
  const flow = receivers.slice(0, 4).map((n) => el('li', {}, icon('busy'), 'to ' + n.id, end(copies(n.gets))));
  if (receivers.length > 4) {
    flow.push(el('li', { className: 'soft' }, `and to ${many(receivers.length - 4, 'more node')}`));
  }
  for (const { node, why, partitions } of moves.awaited) {
    const text = `${many(partitions, 'partition waits', 'partitions wait')} for ${node}: `;
    flow.push(el('li', {}, icon('note'), text + (AWAITED_WORDS[why] || 'it is down')));
  }
  // “Resume” has another place than “Pause”, so that a double click does not take back what it did.
  const order = (text, path) => button(text, 'pause', path, { disabled: !mayOrder });
  if (pausedBy) flow.push(el('li', { 'data-k': 'resume' }, order('Resume', 'resume')));
  show('flow', ...flow);
  show('pause', pausedBy ? null : order('Pause', 'pause'));
}

function paceOf({ to_move: toMove, under_way: underWay, per_second: pace, paused_by: pausedBy }, ready) {
  if (pausedBy) return `Paused by ${pausedBy}. ${toMove ? many(toMove, 'partition waits.', 'partitions wait.') : ''}`;
  if (!ready) return toMove ? 'Nothing at the moment.' : 'Nothing.';
  const current = underWay ? `, ${num(underWay)} under way` : '';
  const speed = pace ? `, ${num(+pace.toFixed(1))} a second` : '';
  return `${many(ready, 'partition')} to go${current}${speed}. Time left: ${lasts(ready / pace)}.`;
}

/* Shows how a key is routed. The key is sent in the body, because URLs are logged and keys may be personal. */
async function explain(key) {
  map.partition = -1;
  if (!key) return show('answer', 'Type a key first.');
  let answer;
  try {
    if (S.isList) return show('answer', ...await explainToReader(key));
    answer = await ask('v1/explain', { body: { key } });
  } catch (error) {
    return show('answer', el('p', { className: 'bad' }, errorText(error)));
  }
  map.partition = answer.partition;
  const owners = answer.owners.map(({ id, role, zone, health }) => {
    const level = { alive: 'fine', suspect: 'warn' }[health] || 'bad';
    const text = `${zone}, ${(HEALTH_WORDS[health] || health).toLowerCase()}`;
    return el('li', {}, icon(level), bold(id), text, el('span', { className: 'end soft', textContent: role }));
  });
  const goal = answer.choice ? [', and goes to ', bold(answer.choice), '.'] : ['. No owner answers at present.'];
  show('answer', el('p', {}, el('code', {}, key), ' belongs to partition ', bold(num(answer.partition)), ...goal),
    el('ol', {}, ...owners),
    el('p', { className: 'soft' }, `Why: ${answer.why}. Hash `, el('code', {}, answer.hash), '. Circled on the map.'));
}

/* The level of each kind of event. Kinds that are not listed are notes. */
const EVENT_LEVELS = Object.fromEntries(Object.entries({
  fine: ['member_up', 'connected', 'path_mended', 'backend_up', 'backend_added',
    'requests_succeed', 'warning_over'],
  busy: ['ordered', 'resumed', 'replicas_ordered'],
  warn: ['member_suspect', 'replaced', 'path_broken', 'backend_missing', 'backends_unreadable', 'restarted',
    'warning'],
  bad: ['member_dead', 'isolated', 'forced', 'alarm', 'fatal', 'id_conflict', 'backend_down', 'requests_fail'],
}).flatMap(([level, kinds]) => kinds.map((kind) => [kind, level])));
/* Several events of these kinds within a moment are one line, so that they do not hide rare events. */
const GROUP_MS = 10000, GROUP_NAMES_MAX = 6;
const GROUPED = {
  member_up: ['is up', 'members are up'], backend_added: ['is listed', 'servers are listed'],
  backend_up: ['passes its health checks', 'servers pass their health checks'],
  backend_down: ['', 'servers fail their health checks'], backend_missing: ['', 'servers are missing from the list'],
  backend_removed: ['', 'servers are gone: their keys go to the others'],
};

/* Most events of single partitions are hidden, because there are too many to read. `groups` summarises them. */
const isShown = (event) => !event.subject.startsWith('partition ') || event.kind === 'forced' || event.kind === 'alarm';

function drawEvents(S) {
  const names = [S.asked, ...S.nodes.map((node) => node.id)];
  const rows = known.groups.map((group) => {
    const { kind, at_ms: at } = group;
    return { at, key: kind + at, ...describeGroup(S, group) };
  });
  const groups = {};
  for (const event of known.events) {
    const { kind, subject, at_ms: at } = event, [one, more] = GROUPED[kind] || [], group = groups[kind];
    if (more && group && at - group.at < GROUP_MS) {
      group.subjects.push(subject);
      const { subjects } = group, others = subjects.length - GROUP_NAMES_MAX;
      const shown = subjects.slice(0, GROUP_NAMES_MAX).join(', ') + (others > 0 ? ` and ${others} more` : '');
      Object.assign(group, { at, text: `${num(subjects.length)} ${more}: ${shown}` });
      continue;
    }
    const text = one ? `${subject} ${one}` : capital(event.text, names);
    const row = { at, subjects: [subject], key: kind + event.id, level: EVENT_LEVELS[kind] || 'note', text };
    rows.push(row);
    groups[kind] = row;
  }
  rows.sort((a, b) => b.at - a.at);
  const time = (at) => el('time', { dateTime: new Date(at).toISOString(), textContent: clock(at, S.at) });
  show('events', ...rows.slice(0, view.events).map(({ at, key, level, text }) =>
    el('li', { 'data-k': key }, time(at), icon(level), el('span', {}, text))));
  $('older').hidden = rows.length <= view.events;
}

function describeGroup(S, { kind, at_ms: from, to_ms: to, count, nodes, by }) {
  const rows = Object.entries(by).sort((a, b) => b[1] - a[1]);
  const who = nodes > 5 ? `${num(nodes)} nodes share them` : rows.map(([id, n]) => `${id} ${num(n)}`).join(', ');
  if (kind === 'takeover') return { level: 'warn', text: `${many(count, 'partition')} got a new primary: ${who}` };
  const time = S.at - to < 2000 ? 'so far' : 'in ' + lasts((to - from) / 1000);
  return { level: 'busy', text: `${many(count, 'partition')} moved ${time}: ${who}` };
}
