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
  const { pool, cluster, asked } = known.overview || {}, name = asked ? `${pool || cluster?.name || asked} – ` : '';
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

/* The header says what the page is about. The page of a pool links back to that of the process. */
function drawHeader(S) {
  const back = IS_POOL_PAGE ? [el('a', { href: ROOT, textContent: 'All pools' }), ' / '] : [];
  if (!S) return show('cluster', back[0]);
  if (S.isList) {
    const servers = many(S.nodes.length + sumOf(S.pools, (pool) => pool.servers || 0), 'backend');
    const name = S.pool ? 'Pool ' + S.pool : S.pools.length ? many(S.pools.length, 'pool') : '';
    const text = S.pool ? `  ${S.protocol.name}, ${servers}` : '  ' + servers;
    return show('cluster', ...back, bold(name || servers), name ? el('span', { className: 'soft' }, text) : null);
  }
  const { name, replicas } = S.cluster;
  const each = S.isClaimed ? `${copies(replicas)} of each` : many(replicas, 'owner') + ' each';
  const text = `  ${many(S.nodes.length, 'node')}, ${num(S.partitions)} partitions, ${each}`;
  show('cluster', bold(name), el('span', { className: 'soft wide', textContent: text }));
}

/* Requests that got no regular response: the column of the history, and the verb. */
const LOSSES = [[FAILED, 'failed'], [REFUSED, 'refused'], [ABANDONED, 'abandoned']];
/* The headline names the losses that have occurred within this time. Rates and latencies cover `FACT_SECONDS`. */
const HEADLINE_SECONDS = 10, FACT_SECONDS = 5;
/* The headline tells the end of a drain for this long. */
const DRAINED_NEWS_MS = 600e3;

/* Every share on the page is that of the last minute, as in the findings and the tables. NaN without requests. */
function shareOf({ minute }, column) {
  if (column === ABANDONED) return minute.abandoned / (minute.requests + minute.abandoned);
  return (column === FAILED ? failuresOf({ minute }) : minute.refused) / minute.requests;
}

/* The verdict while answers come: the causes, else what moves, else that all is well. Returns its title. */
function drawHealth(S) {
  const { causes } = S, [first] = causes, isMoving = S.moves?.to_move > 0, loss = recentLoss(S);
  const level = first ? LEVELS[first.level] : isMoving ? 'busy' : loss ? 'note' : 'fine';
  const cause = first ? titleOf(first) : isMoving ? 'Partitions move.' : '';
  const drained = S.isClaimed ? S.nodes.filter((node) => node.phase === 'leaving' && !node.owned) : [];
  const justDrained = drained.find((node) => S.at - node.since_ms < DRAINED_NEWS_MS);
  const calm = 'All is well.' + (justDrained ? ` ${justDrained.id} is drained: you may switch it off.` : '');
  const title = `${cause} ${clientsNotice(S, cause, loss)}`.trim() || calm;
  const points = causes.slice(0, view.findings).map((each, i) => causePoint(S, each, !i));
  const hidden = causes.length - points.length;
  if (hidden) points.push(point('note', button(`Show ${num(hidden)} more`, 'findings', '', { className: 'link' })));
  if (!first) points.push(point('fine', summaryOf(S)), pastLosses(S));
  for (const { id } of drained.slice(0, LISTED_MAX)) {
    points.push(point('fine', `${id} is drained, and has no copies left. You may switch it off.`));
  }
  if (S.unreachable?.length) {
    const names = S.unreachable.slice(0, 5).join(', ') + (S.unreachable.length > 5 ? ' and others' : '');
    const text = `${S.asked} does not reach the admin listener of ${names}, so some problems may be missing here.`;
    points.push(point('note', text));
  }
  drawVerdict({ level, title, points, counts: S.pools.length ? poolCounts(S) : S.count }, causes.length);
  return title;
}

const titleOf = ({ pool, title, nodes }) => `${pool ? `Pool ${pool}: ` : ''}${capital(title, nodes)}.`;
const nextStep = (next, names) => el('b', {}, ...withCode(sentence(next, names)));

/* The largest share of the losses that go on, as a sentence; empty if all recent requests got a regular response. */
function recentLoss(S) {
  const current = LOSSES.filter(([column]) => total(lastRows(S, HEADLINE_SECONDS), column) && shareOf(S, column));
  if (!current.length) return '';
  const [[column, verb]] = current.sort(([a], [b]) => shareOf(S, b) - shareOf(S, a));
  const part = `${capital(percent(shareOf(S, column)))} of ${S.pools.length ? 'all' : 'the'} ${S.unit}`;
  return `${part} ${column === FAILED ? '' : 'were '}${verb} in the last minute.`;
}

/* What clients notice, as the second sentence of the headline. */
function clientsNotice(S, cause, loss) {
  const unserved = S.isList ? 0 : S.partitions - S.service.served;
  if (unserved) return many(unserved, 'partition is', 'partitions are') + ' not served.';
  // That headline says what nearly all clients get.
  if (S.causes[0]?.code === 'requests_rejected') return '';
  if (loss || !cause) return loss;
  if (S.isList) return isLossless(S) && S.findings.every((f) => f.code === 'backend_down') ? 'No request fails.' : '';
  // `service` counts the live owners, and does not know whether one of them leads.
  return S.pools.length || worstOf(S, (f) => f.code === 'no_primary') ? '' : 'Everything is served.';
}

/* Whether requests arrive, and all requests of the history got a regular response. */
const isLossless = (S) =>
  total(lastRows(S, HEADLINE_SECONDS), ANSWERED) > 0 && LOSSES.every(([column]) => !total(S.history.rows, column));

/* The first point if there is no finding. */
function summaryOf(S) {
  if (S.isList) {
    const asleep = S.pools.filter((pool) => pool.idle).length;
    return `${many(S.upCount, 'backend responds', 'backends respond')}${isLossless(S) ? ', and nothing fails' : ''}. `
      + (asleep ? `${many(asleep, 'pool is', 'pools are')} asleep: without requests, backends are not checked.` : '')
      + (S.pools.length ? '' : `The list comes from ${S.backends.source}.`);
  }
  const has = S.isClaimed ? `every partition has its ${copies(S.cluster.replicas)}` : 'every partition has an owner';
  const toMove = S.moves?.to_move;
  const moving = toMove ? many(toMove, 'partition is on its way', 'partitions are on their way') : 'nothing moves';
  return `${many(S.upCount, 'node responds', 'nodes respond')}, ${has}, and ${moving}.`;
}

function pastLosses(S) {
  const counts = LOSSES.map(([column, verb]) => [total(S.history.rows, column), verb]).filter(([count]) => count);
  const text = counts.map(([count, verb]) => `${num(count)} ${verb}`).join(', ');
  return text ? point('note', `${capital(S.unit)} of the last ${historyLength(S)}: ${text}.`) : null;
}

function historyLength({ history: { rows, step_ms: step } }) {
  const seconds = Math.round((rows.length * step) / 1000);
  return seconds < 90 ? many(seconds, 'second') : many(Math.round(seconds / 60), 'minute');
}

/* A cause as a paragraph: the fault, the next step and the effects. The title of the first one is the headline. */
function causePoint(S, cause, isHeadline) {
  const { level, code, fault, next, pool, effects } = cause, names = [...cause.nodes, ...S.names];
  const node = !pool && S.nodes.find(({ id }) => id === cause.node), detail = node && detailOf(S, cause, node);
  const rest = [...effects.map((effect) => sentence(effect, names)), detail].filter(Boolean).join(' ');
  const parts = [pool && !isHeadline ? bold(`Pool ${pool}: `) : null, ...withCode(sentence(fault, names) + ' '),
    nextStep(next, names), el('span', { className: 'soft' }, ...withCode(` ${rest} `))];
  if (pool) parts.push(poolLink(pool, 'Look at ' + pool));
  if (node) parts.push(button('Look at ' + node.id, 'node', node.id, { className: 'link' }));
  if (code === 'drained' && node?.done != null) parts.push(bar(node.id + ' leaves', node.done));
  return point(LEVELS[level], ...parts);
}

/* The numbers. Those about requests are from the process that serves the page. `Waiting` is the latest value. A number
   has the icon of the worst finding about it. */
function drawFacts(S) {
  const { rows, step_ms: step } = S.history, recent = lastRows(S, FACT_SECONDS), last = rows.at(-1);
  const slowest = recent.reduce((most, row) => (row[P99] == null ? most : Math.max(most ?? 0, row[P99])), null);
  const fact = (name, value, unit, level, column) => {
    const small = el('small', { textContent: unit, className: column == null ? 'under' : '' });
    const line = column == null ? null : drawLine(S, column);
    const dd = el('dd', {}, level ? icon(level) : null, (level ? ' ' : '') + value + ' ', small, line);
    return el('div', {}, el('dt', { textContent: name }), dd);
  };
  const about = (...codes) => worstOf(S, ({ code }) => codes.includes(code));
  const loss = (name, column, level) => {
    const share = shareOf(S, column);
    return fact(name, Number.isNaN(share) ? '–' : percent(share), '', share && level, column);
  };
  const answered = last ? perSecond((1000 * total(recent, ANSWERED)) / (recent.length * step)) : '–';
  const traffic = [fact(S.units.length > 1 ? 'Traffic' : capital(S.unit), answered, 'a second', '', ANSWERED),
    loss('Failed', FAILED, about('requests_fail', 'route_fails', 'backend_fails')),
    ...(S.isList ? [loss('Refused', REFUSED, about('refusals')), loss('Abandoned', ABANDONED, about('clients_give_up'))]
      : []),
    fact('Latency, p99', millis(slowest), '', about('slow'), P99),
    fact('Waiting', last ? num(last[WAITING]) : '–', S.isList ? 'for a backend' : 'for a primary', '', WAITING)];
  const down = S.allNodes.find((node) => !node.up);
  const up = fact(S.isList ? 'Backends up' : 'Nodes up', num(S.upCount), 'of ' + num(S.allNodes.length), down?.level);
  const state = !S.isList ? [up, ...partitionFacts(S, fact)] : S.pools.length ? [poolFact(S, fact), up]
    : [up, fact('Connections', num(sumOf(S.nodes, (node) => node.connections || 0)), 'to the backends')];
  show('facts', ...state, ...traffic);
  $('scope').hidden = !last;
  say($('scope'), `${capital(S.unit)} are those to which ${S.asked} has responded. The shares cover the last minute, `
    + `and the lines the last ${historyLength(S)}.`);
}

function partitionFacts(S, fact) {
  const { count, partitions, moves, service: { served } } = S, short = count[UNSERVED] + count[SHORT];
  const ofAll = 'of ' + num(partitions);
  return [fact('Partitions served', num(served), ofAll, served < partitions && 'bad'),
    fact(S.isClaimed ? 'With all copies' : 'With all owners up', num(partitions - short), ofAll, short && 'warn'),
    moves ? fact('Still to move', num(moves.to_move), waitOf(S), moves.to_move && (readyToMove(S) ? 'busy' : 'note'))
      : fact('Still to move', '–', 'nothing moves in derived ownership')];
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
  if (!ready) return S.nodes.some((node) => node.state !== 'alive') ? 'when the node is back' : 'all of them wait';
  return ready < moves.to_move ? `${num(moves.to_move - ready)} of them wait` : lasts(ready / moves.per_second);
}

/* One column of the history as a line, with a mark where a node went down. A point is the maximum of its rows. */
const LINE_POINTS = 100, LINE_FLOORS = [1, 1, 10, 10, 1, 1];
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
    .filter((event) => /^(member_dead|backend_down)$/.test(event.kind))
    .filter((event) => event.at_ms > start && event.at_ms <= S.at)
    .map((event) => `M${((100 * (event.at_ms - start)) / (S.at - start)).toFixed(1)} 0v22`).join('');
  return svg('svg', { class: 'line', viewBox: '0 0 100 22', preserveAspectRatio: 'none', 'aria-hidden': 'true' },
    marks ? svg('path', { class: 'mark', d: marks }) : null, svg('path', { d: d || 'M0 20L100 20' }));
}
