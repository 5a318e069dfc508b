'use strict';
/* The top of the page: whether everything is served, what is wrong, what to do, and the numbers. */

const ICON_COLOURS = { fine: '#1c8a63', note: '#7a8a99', busy: '#1b74d1', warn: '#d98200', bad: '#d0271d' };
const MARKS = { fine: 'M28 43l10 10 19-21', busy: 'M28 42h27m-10-11l11 11-11 11', warn: 'M42 25v21m0 11v1',
  bad: 'M31 31l22 22m0-22l-22 22', note: 'M33 35a9 9 0 1 1 13 8q-4 2-4 7m0 9v1' };

/* Shows the one sentence that matters, the points that explain it, and the mark in the browser's tab. */
function drawVerdict({ level, title, points, counts = [] }, problems = 0) {
  say($('say'), title);
  $('verdict').dataset.level = level;
  show('why', ...points);
  drawRing(counts, level);
  const name = known.overview ? known.overview.cluster.name + ' – ' : '';
  document.title = `${problems ? `(${problems}) ` : ''}${title} – ${name}ringway`;
  const circle = `<circle cx="8" cy="8" r="5.5" fill="none" stroke="${ICON_COLOURS[level]}" stroke-width="5"`
    + `${problems ? ' stroke-dasharray="24 11"' : ''}/>`;
  const picture = `<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 16 16">${circle}</svg>`;
  const href = 'data:image/svg+xml,' + encodeURIComponent(picture);
  if ($('icon').href !== href) $('icon').href = href;
}

/* Draws the ring: the share of the partitions in each state. Even a tiny share stays visible. */
function drawRing(counts, level) {
  const all = counts.reduce((a, b) => a + b, 0);
  const arc = (dashes, offset, state) => svg('circle', { cx: 42, cy: 42, r: 36, pathLength: 100,
    transform: 'rotate(-90 42 42)', 'stroke-dasharray': dashes, 'stroke-dashoffset': -offset, class: 's' + state });
  let from = 0;
  const arcs = counts.map((count, state) => {
    if (!count) return null;
    const part = Math.max(1.5, (100 * count) / all);
    from += part;
    return arc(part + ' 100', from - part, state);
  });
  show('ring', ...(all ? arcs : [arc('3 3.25', 0, 'x')]), svg('path', { d: MARKS[level] }));
}

function drawCluster(S) {
  if (S.isList) return show('cluster', bold(many(S.nodes.length, 'server')));
  const { name, replicas } = S.cluster;
  const each = S.isClaimed ? `${copies(replicas)} of each` : many(replicas, 'owner') + ' each';
  const text = `  ${many(S.nodes.length, 'node')}, ${num(S.partitions)} partitions, ${each}`;
  show('cluster', bold(name), el('span', { className: 'soft wide', textContent: text }));
}

/* Longer faults stand below the headline. */
const HEADLINE_CHARS = 90;

/* The verdict while answers come: problems first, then what moves, else that all is well. Returns its title. */
function drawHealth(S) {
  const { problems, count } = S, toMove = S.moves?.to_move || 0, unserved = count[UNSERVED];
  const level = problems.length ? problems[0].level : toMove ? 'busy' : 'fine';
  const served = unserved ? many(unserved, 'partition is', 'partitions are') + ' not served.' : 'Everything is served.';
  const [first] = problems, isShort = first?.title.length < HEADLINE_CHARS && (first.node || S.isList || !unserved);
  const name = isShort ? first.title : first?.node ? first.node.id + ' needs attention.'
    : unserved ? '' : 'Something needs attention.';
  const title = !first ? (toMove ? 'Partitions move. ' + served : 'All is well.')
    : `${name} ${S.isList ? clientsNotice(S, first) : served}`.trim();
  const points = problems.slice(0, 5).map((problem, i) => reason(problem, isShort && !i));
  if (!first && S.isList) points.push(point('fine', allServersAnswer(S)));
  else if (!first) {
    const has = S.isClaimed ? `every partition has its ${copies(S.cluster.replicas)}` : 'every partition has an owner';
    const moving = toMove ? many(toMove, 'partition is on its way', 'partitions are on their way') : 'nothing moves';
    points.push(point('fine', `${many(S.upCount, 'node answers', 'nodes answer')}, ${has}, and ${moving}.`));
  }
  if (S.unreachable?.length) {
    const names = S.unreachable.slice(0, 5).join(', ') + (S.unreachable.length > 5 ? ' and others' : '');
    const text = `${S.asked} does not reach the admin listener of ${names}, so some problems may be missing here.`;
    points.push(point('note', text));
  }
  if (problems.length > 5) points.push(point('note', `and ${num(problems.length - 5)} more: see the nodes below`));
  drawVerdict({ level, title, points, counts: count }, problems.filter((problem) => problem.level !== 'busy').length);
  return title;
}

/* A problem as a point. The first one's title is already the headline. */
function reason({ level, title, text, next, rest, node }, isHeadline) {
  const parts = [[isHeadline ? '' : title, bold], [text, String], [next, bold], [rest, String]]
    .filter(([words]) => words).map(([words, style]) => style(words + ' '));
  if (node) parts.push(button('Look at ' + node.id, 'node', node.id, { className: 'link' }));
  if (node?.done != null && level === 'busy') parts.push(bar(node.id + ' leaves', node.done));
  return point(level, ...parts);
}

/* The numbers. Those about requests are from the process that serves the page, and cover the last 5 s. `Waiting` is the
   latest value. */
function drawFacts(S) {
  const { rows, step_ms: step } = S.history, recent = rows.slice(-Math.ceil(5000 / step)), last = rows.at(-1);
  const sum = (k) => recent.reduce((total, row) => total + row[k], 0), requests = sum(0), failed = sum(1);
  const perSecond = recent.length ? (1000 * requests) / (recent.length * step) : 0;
  const slowest = recent.reduce((most, row) => (row[2] == null ? most : Math.max(most ?? 0, row[2])), null);
  const { count, partitions, moves } = S, unserved = count[UNSERVED], short = unserved + count[SHORT];
  const waiting = last?.[3] || 0;
  const takesPart = S.nodes.filter((n) => n.takesPart).length;
  const fact = (name, value, unit, level, column) => {
    const small = el('small', { textContent: unit, className: column == null ? 'under' : '' });
    const line = column == null ? null : drawLine(S, column);
    const dd = el('dd', {}, level ? icon(level) : null, (level ? ' ' : '') + value + ' ', small, line);
    return el('div', {}, el('dt', { textContent: name }), dd);
  };
  const traffic = {
    perSecond: fact(S.isRedis ? 'Commands' : 'Requests', rows.length ? num(Math.round(perSecond)) : '–', 'a second', '', 0),
    failed: fact('Failed', requests ? percent(failed / requests) : '–', '', failed > requests / 100 && 'bad', 1),
    slowest: fact('99 of 100 within', millis(slowest), '', slowest > 1000 && 'warn', 2),
    waiting: fact('Waiting', last ? num(waiting) : '–', S.isList ? 'for a server' : 'for a primary', waiting > 9 && 'warn', 3),
  };
  const shares = S.isClaimed ? 'With all copies' : 'With all owners up';
  const facts = S.isList ? serverFacts(S, fact, traffic) : [
    fact('Nodes up', num(S.upCount), 'of ' + num(takesPart), S.upCount < takesPart && 'warn'),
    fact('Partitions served', num(partitions - unserved), 'of ' + num(partitions), unserved && 'bad'),
    fact(shares, num(partitions - short), 'of ' + num(partitions), short && 'warn'),
    moves ? fact('Still to move', num(moves.to_move), waitOf(S), moves.to_move && (readyToMove(S) ? 'busy' : 'note'))
      : fact('Still to move', '–', 'nothing moves in derived ownership'),
    traffic.perSecond, traffic.failed, traffic.slowest, traffic.waiting];
  show('facts', ...facts);
  $('facts').classList.toggle('six', S.isList);
  $('scope').hidden = !rows.length;
  const minutes = Math.round((rows.length * step) / 60000);
  say($('scope'), `Requests are those that ${S.asked} has answered; the lines show the last `
    + (minutes ? many(minutes, 'minute') : many(Math.round((rows.length * step) / 1000), 'second')) + '.');
}

/* Number of partitions that can move at once. The others wait for a node. */
function readyToMove({ moves }) {
  const waiting = moves.awaited.reduce((sum, row) => sum + row.partitions, 0);
  return moves.paused_by ? 0 : Math.max(0, moves.to_move - waiting);
}

function waitOf(S) {
  const { moves } = S, ready = readyToMove(S);
  if (!moves.to_move) return 'partitions';
  if (moves.paused_by) return 'paused';
  if (!ready) return 'when the node is back';
  return ready < moves.to_move ? `${num(moves.to_move - ready)} of them wait` : lasts(ready / moves.per_second);
}

/* One column of the history as a line, with a mark where a node went down. A point is the maximum of its rows. */
const LINE_POINTS = 100, LINE_FLOORS = [1, 1, 10, 10];
function drawLine(S, column) {
  const { rows, step_ms: step } = S.history, width = Math.max(1, Math.ceil(rows.length / LINE_POINTS)), values = [];
  for (let from = 0; from < rows.length; from += width) {
    values.push(Math.max(...rows.slice(from, from + width).map((row) => row[column] || 0)));
  }
  const top = Math.max(...values, LINE_FLOORS[column]), span = Math.max(1, values.length - 1);
  const x = (i) => +((100 * i) / span).toFixed(1), y = (value) => +(20 - (18 * value) / top).toFixed(1);
  const d = values.map((value, i) => `${i ? 'L' : 'M'}${x(i)} ${y(value)}`).join('');
  const start = S.at - rows.length * step;
  const marks = known.events
    .filter((event) => event.kind === 'member_dead' && event.at_ms > start && event.at_ms <= S.at)
    .map((event) => `M${((100 * (event.at_ms - start)) / (S.at - start)).toFixed(1)} 0v22`).join('');
  return svg('svg', { class: 'line', viewBox: '0 0 100 22', preserveAspectRatio: 'none', 'aria-hidden': 'true' },
    marks ? svg('path', { class: 'mark', d: marks }) : null, svg('path', { d: d || 'M0 20L100 20' }));
}
