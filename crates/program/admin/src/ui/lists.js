'use strict';
/* The table of nodes, the moves, the explanation of a key's routing, and the events. */

const COLUMNS = [['id', 'Node'], ['level', 'State'], ['zone', 'Zone', 'wide'], ['primaries', 'Primary of', 'n'],
  ['owned', 'Copies', 'n wide'], ['per_second', 'Requests/s', 'n wide'], ['p90_ms', 'p90', 'n'],
  ['', 'Actions', 'wide']];
const SEVERITY = { bad: 0, warn: 1, busy: 2, fine: 3, note: 4 };
/* What the user has chosen. For each table also the order of its rows on the page. */
const tableView = () => ({ sort: 'level', isDescending: false, rows: 12, find: '', order: [] });
const view = { nodes: tableView(), pools: tableView(), events: 9, findings: 6, orderError: '', focusedOrder: '' };
/* The ids of the elements of the table of pools begin with this prefix. */
const PREFIXES = { nodes: '', pools: 'pool-' };

function sortBy(table, key) {
  const isDescending = view[table].sort === key ? !view[table].isDescending : !/^(id|zone|level)$/.test(key);
  Object.assign(view[table], { sort: key, isDescending, order: [] });
}

const matches = (table, words) => words.toLowerCase().includes(view[table].find.toLowerCase());

/* Lower is worse. Of equally bad nodes or pools, the one with more failures and dead servers comes first. */
const rankOf = ({ level, failures, down = [] }) => SEVERITY[level] + 1 / (2 + failures + down.length);

/* Draws the table of `nodes` or `pools` with the items that were `found`. Rows keep their places while the pointer or
   the focus is among them, so that no button moves away from under it. */
function drawSorted(table, columns, found, rowsOf) {
  const { sort, isDescending, rows, find, order } = view[table], sign = isDescending ? -1 : 1, prefix = PREFIXES[table];
  const value = (item) => (sort === 'level' ? rankOf(item) : item[sort] ?? -1);
  const place = new Map(order.map((id, i) => [id, i])), isInUse = $(prefix + 'rows').matches(':hover, :focus-within');
  const byValue = (a, b) => (value(a) < value(b) ? -sign : value(a) > value(b) ? sign : a.id < b.id ? -1 : 1);
  const byPlace = (a, b) => (place.get(a.id) ?? Infinity) - (place.get(b.id) ?? Infinity) || 0;
  found.sort((a, b) => (isInUse && byPlace(a, b)) || byValue(a, b));
  view[table].order = found.map((item) => item.id);
  show(prefix + 'cols', ...columns.map(([key, name, kind = '']) => {
    const arrow = sort === key ? (isDescending ? ' ↓' : ' ↑') : '';
    const th = el('th', { className: kind, scope: 'col' }, !key ? el('span', { className: 'sr', textContent: name })
      : button(name + arrow, 'sort', key, { 'data-table': table }));
    if (arrow) th.setAttribute('aria-sort', isDescending ? 'descending' : 'ascending');
    return th;
  }));
  show(prefix + 'rows', ...found.slice(0, rows).flatMap(rowsOf));
  const hidden = found.length - rows, count = find ? many(found.length, 'match', 'matches') : '';
  say($(prefix + 'shown'), hidden > 0 ? `${num(rows)} of ${num(found.length)}` : count);
  $(prefix + 'more').hidden = hidden <= 0;
  say($(prefix + 'more'), `Show ${num(Math.min(100, hidden))} more`);
}

function drawTable(S) {
  const found = S.nodes.filter((n) => matches('nodes', `${n.id} ${S.isList ? n.data : n.zone} ${n.word}`));
  const tops = { primaries: 1, per_second: 1, p90_ms: 4 * S.usual.p90_ms || 1 };
  for (const node of S.nodes) for (const key in tops) tops[key] = Math.max(tops[key], node[key] || 0);
  const longest = Math.max(...S.nodes.map((n) => Math.max(n.primaries, n.owned, n.per_second || 0)));
  $('rows').parentNode.classList.toggle('long', longest >= 1e6);
  const gauge = (node, key, text, kind = '') => {
    const inner = el('i');
    inner.style.width = Math.round((100 * (node[key] || 0)) / tops[key]) + '%';
    return el('td', { className: 'n ' + kind }, el('span', { className: 'gauge', 'aria-hidden': 'true' }, inner),
      el('span', { className: 'fig', textContent: text }));
  };
  const name = (node) => cell(button(node.id, 'node', node.id, { className: 'link' }));
  drawSorted('nodes', S.isList ? serverColumns(S) : COLUMNS, found, (node) => {
    if (S.isList) return el('tr', { 'data-k': node.id }, name(node), ...serverRow(S, node, gauge));
    const mayGo = S.isClaimed && node.up && node.level !== 'note';
    const action = !mayGo ? 'Look at' : node.phase === 'active' ? 'Take out' : 'Keep';
    return el('tr', { 'data-k': node.id }, name(node),
      el('td', {}, icon(node.level), ' ' + node.word), cell(node.zone, 'wide'),
      gauge(node, 'primaries', num(node.primaries)), cell(num(node.owned), 'n wide'),
      gauge(node, 'per_second', rate(node), node.hot ? 'wide hot' : 'wide'),
      gauge(node, 'p90_ms', millis(node.p90_ms), node.slow ? 'hot' : ''),
      cell(button(action + ' …', 'node', node.id, { 'aria-label': `${action} ${node.id} …` }), 'wide'));
  });
}

/* Why partitions wait for a node, and what to do. */
const AWAITED_WORDS = {
  disk_full: 'its disk is full; free space on it',
  disk_slow: 'its disk is slow; find what slows it down',
  cpu_starved: 'it gets too little CPU time; find what takes it',
  data_port_blocked: 'other nodes cannot connect to its data port; open the port in the firewall',
  link_flaps: 'it fell silent again and again',
  cut_off: 'it does not reach a quorum of the other owners; check the network',
  crash_loop: 'it keeps crashing; find the cause in its messages',
  compacting: 'it compacts its database; wait, and stop no other node meanwhile',
  store_fails: 'its disk fails; replace it',
  not_ready: 'it is not ready yet',
  suspect: 'it does not respond',
  unknown: 'it is not ready yet',
};
function drawMoves(S, mayOrder) {
  const { moves } = S, stores = S.backends?.stores;
  $('moves').hidden = !moves && !stores;
  if (stores) return drawStoreMoves(stores, mayOrder);
  if (!moves) return;
  const { paused_by: pausedBy } = moves, ready = readyToMove(S);
  say($('pace'), paceOf(moves, ready));
  const receivers = ready ? S.nodes.filter((n) => n.gets).sort((a, b) => b.gets - a.gets) : [];
  const flow = receivers.slice(0, 4).map((n) => el('li', {}, icon('busy'), 'to ' + n.id, end(copies(n.gets))));
  if (receivers.length > 4) {
    flow.push(el('li', { className: 'soft' }, `and to ${many(receivers.length - 4, 'more node')}`));
  }
  for (const { node, why, partitions } of moves.awaited) {
    const text = `${many(partitions, 'partition waits', 'partitions wait')} for ${node}: `;
    flow.push(el('li', {}, icon('note'), text + (AWAITED_WORDS[why] || 'it is down')));
  }
  drawFlow(flow, Boolean(pausedBy), mayOrder);
}

/* “Resume” has another place than “Pause”, so that a double click does not take back what it did. */
function drawFlow(flow, isPaused, mayOrder) {
  const order = (text, path) => button(text, 'pause', path, { disabled: !mayOrder });
  const error = view.orderError ? point('bad', ...withCode(view.orderError)) : null;
  show('flow', ...flow, isPaused ? el('li', { 'data-k': 'resume' }, order('Resume', 'resume')) : null, error);
  show('pause', isPaused ? null : order('Pause', 'pause'));
  const next = view.focusedOrder && document.querySelector(`[data-do=pause][data-arg=${view.focusedOrder}]`);
  if (!next) return;
  view.focusedOrder = '';
  if (document.activeElement === document.body) next.focus();
}

/* The moves between stores whose companions run with --store. */
function drawStoreMoves({ stores, is_settled: isSettled, is_paused: isPaused }, mayOrder) {
  const sum = (name) => stores.reduce((total, store) => total + store[name], 0);
  const copied = `${many(sum('values_copied'), 'value')} and ${size(sum('bytes_copied'))} copied.`;
  const left = `${many(sum('partitions_to_move'), 'partition')} to go, ${copied}`;
  say($('pace'), (isPaused ? 'Paused. ' : '') + (isSettled ? 'Nothing.' : left));
  const busy = stores.filter((store) => store.partitions_to_move || store.partitions_to_clean);
  const flow = firstOf(busy, 'store', (store) => el('li', { 'data-k': store.name },
    icon(store.problem ? 'note' : 'busy'),
    store.partitions_to_move ? `from ${store.name}` : `${store.name} has values of partitions in transit`,
    end(`${many(store.values_left, 'value')} left`)));
  drawFlow(flow, isPaused, mayOrder);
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
  let answer, start = [el('code', {}, key)];
  try {
    if (S.isList || S.pools.length) return show('answer', ...await explainToReader(S, key));
    const request = isRequestText(key) ? await askAboutRequest(key) : null;
    if (request && !request.explanation) return show('answer', withoutKey(key, request));
    answer = request?.explanation ?? await ask('v1/explain', { body: { key } });
    if (request) start = [...start, ' has the key ', el('code', {}, keyText(answer.key)), ', which'];
  } catch (error) {
    return show('answer', el('p', { className: 'bad' }, ...withCode(errorText(error))));
  }
  map.partition = answer.partition;
  const owners = answer.owners.map(({ id, role, zone, health }) => {
    const level = { alive: 'fine', suspect: 'warn' }[health] || 'bad';
    const text = `${zone}, ${(STATE_WORDS[health] || health).toLowerCase()}`;
    return el('li', {}, icon(level), bold(id), text, end(role));
  });
  const goal = answer.choice ? [', and goes to ', bold(answer.choice), '.'] : ['. No owner responds at present.'];
  show('answer', el('p', {}, ...start, ' belongs to partition ', bold(num(answer.partition)), ...goal),
    el('ol', {}, ...owners),
    el('p', { className: 'soft' }, `Why: ${answer.why}. Hash `, el('code', {}, answer.hash), '. Circled on the map.'));
}

/* The level of each kind of event. Kinds that are not listed are notes. */
const EVENT_LEVELS = Object.fromEntries(Object.entries({
  fine: ['member_up', 'connected', 'path_mended', 'backend_up', 'backend_added',
    'requests_succeed', 'warning_over'],
  busy: ['ordered', 'resumed', 'replicas_ordered'],
  warn: ['member_suspect', 'replaced', 'path_broken', 'backend_missing', 'backends_unreadable', 'restarted',
    'backend_stopped', 'warning'],
  bad: ['member_dead', 'isolated', 'forced', 'alarm', 'fatal', 'id_conflict', 'backend_down', 'requests_fail'],
}).flatMap(([level, kinds]) => kinds.map((kind) => [kind, level])));
/* Several events of these kinds within a moment are one line, so that they do not hide rare events. */
const GROUP_MS = 10000, GROUP_NAMES_MAX = 6;
const GROUPED = {
  member_up: ['is up', 'members are up'], backend_added: ['is listed', 'backends are listed'],
  backend_up: ['passes its health checks', 'backends pass their health checks'],
  backend_down: ['', 'backends fail their health checks'], backend_missing: ['', 'backends are missing from the list'],
  backend_removed: ['', 'backends are gone: their keys go to the others'],
};

/* Most events of single partitions are hidden, because there are too many to read. `groups` summarises them. */
const isShown = (event) => !event.subject.startsWith('partition ') || event.kind === 'forced' || event.kind === 'alarm';

/* The subjects of a pool's events begin with its name, which its own page leaves out. */
const subjectOf = ({ pool }, { subject }) => (pool ? subject.replace(pool + '/', '') : subject);

function drawEvents(S) {
  const rows = known.groups.map((group) => {
    const { kind, at_ms: at } = group;
    return { at, key: kind + at, ...describeGroup(S, group) };
  });
  const groups = {};
  for (const event of known.events) {
    const { kind, at_ms: at } = event, subject = subjectOf(S, event);
    const [one, more] = GROUPED[kind] || [], group = groups[kind];
    if (more && group && at - group.at < GROUP_MS) {
      group.subjects.push(subject);
      const { subjects } = group, others = subjects.length - GROUP_NAMES_MAX;
      const shown = subjects.slice(0, GROUP_NAMES_MAX).join(', ') + (others > 0 ? ` and ${others} more` : '');
      Object.assign(group, { at, text: `${num(subjects.length)} ${more}: ${shown}` });
      continue;
    }
    const text = one ? `${subject} ${one}` : capital(event.text, [subject, ...S.names]);
    const row = { at, subjects: [subject], key: kind + event.id, level: EVENT_LEVELS[kind] || 'note', text };
    rows.push(row);
    groups[kind] = row;
  }
  rows.sort((a, b) => b.at - a.at);
  const time = (at) => el('time', { dateTime: new Date(at).toISOString(), textContent: clock(at, S.at) });
  show('events', ...rows.slice(0, view.events).map(({ at, key, level, text }) =>
    el('li', { 'data-k': key }, time(at), icon(level), el('span', {}, ...withCode(text)))));
  $('older').hidden = rows.length <= view.events;
}

function describeGroup(S, { kind, at_ms: from, to_ms: to, count, nodes, by }) {
  const rows = Object.entries(by).sort((a, b) => b[1] - a[1]);
  const who = nodes > 5 ? `${num(nodes)} nodes share them` : rows.map(([id, n]) => `${id} ${num(n)}`).join(', ');
  if (kind === 'takeover') return { level: 'warn', text: `${many(count, 'partition')} got a new primary: ${who}` };
  const time = S.at - to < 2000 ? 'so far' : 'in ' + lasts((to - from) / 1000);
  return { level: 'busy', text: `${many(count, 'partition')} moved ${time}: ${who}` };
}
