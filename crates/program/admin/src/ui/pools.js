'use strict';
/* The pools of a proxy in front of several services: one table of all pools and servers, the tables that name the pool
   of each key, and the places of a key. Each pool has a page of its own, below this one. */

const POOL_COLUMNS = [['id', 'Pool, backend'], ['level', 'State'], ['', 'Protocol or address', 'wide'],
  ['per_second', 'Per second', 'n'], ['failures', 'Failed in 1 min', 'n'],
  ['refused_per_second', 'Refused/s', 'n wide'], ['p99_ms', 'Response time', 'n wide']];
/* The page of a pool shows the servers beyond this number. */
const POOL_SERVERS_MAX = 6;

const poolLink = (name, text = name, fragment = '') =>
  el('a', { href: `${ROOT}pools/${encodeURIComponent(name)}/${fragment}`, textContent: text });

/* A pool with its state in words, its findings, and its servers, the worst first. */
function poolOf(pool, findings) {
  const nodes = (pool.nodes || []).map(withWords).sort((a, b) => rankOf(a) - rankOf(b));
  const listed = nodes.filter((node) => node.takesPart), up = listed.filter((node) => node.up);
  const word = pool.idle ? 'Asleep' : listed.length ? `${num(up.length)} of ${num(listed.length)} up` : 'No backends';
  return { ...pool, id: pool.name, level: LEVELS[pool.level], word, nodes, failures: failuresOf(pool),
    findings: findings.filter((finding) => finding.pool === pool.name) };
}

/* The shares of the ring: for each of its colours, the number of pools and of nodes outside pools. */
const poolCounts = ({ pools, nodes }) => [/fine|note/, /busy/, /warn/, /bad/]
  .map((levels) => [...pools, ...nodes].filter(({ level }) => levels.test(level)).length);

function poolFact(S, fact) {
  const level = worstOf(S, (finding) => finding.pool), count = S.pools.filter((pool) => pool.findings.length).length;
  return fact('Pools in trouble', num(count), 'of ' + num(S.pools.length), level);
}

function drawPools(S) {
  $('pools').hidden = !S.pools.length;
  // A pool that matches the search shows all its servers. Any other pool shows the servers that match.
  const found = S.pools.flatMap((pool) => {
    if (matches('pools', `${pool.name} ${pool.protocol.name} ${pool.idle ? pool.word : ''}`)) return pool;
    const nodes = pool.nodes.filter((node) => matches('pools', `${node.id} ${node.data} ${node.word}`));
    return nodes.length ? { ...pool, nodes } : [];
  });
  drawSorted('pools', POOL_COLUMNS, found, poolRows);
}

function poolRows(pool) {
  const { name, nodes, findings, idle } = pool, others = nodes.length - POOL_SERVERS_MAX;
  const titles = (id) => findings.filter(({ node }) => node === id).map(({ title }) => title).join('. ');
  const time = (ms, percentile, isSlow) => el('td', { className: isSlow ? 'n wide hot' : 'n wide' },
    millis(ms), ms == null ? null : el('small', { textContent: ' ' + percentile }));
  const memory = (node) => (memoryText(node) ? el('small', { className: 'under' }, 'memory ' + memoryText(node)) : null);
  const refused = pool.refused_per_second;
  const head = el('tr', { className: 'pool', 'data-k': name }, cell(poolLink(name)), stateCell(pool, titles()),
    cell(pool.protocol.name, 'wide soft'), cell(idle ? '–' : rate(pool), 'n'), failuresCell(pool),
    cell(perSecond(refused), refused ? 'n wide hot' : 'n wide'), time(pool.p99_ms, 'p99'));
  const servers = nodes.slice(0, POOL_SERVERS_MAX).map((node) => el('tr', { 'data-k': `${name}/${node.id}` },
    el('td', {}, poolLink(name, node.id, '#backend=' + encodeURIComponent(node.id)), memory(node)),
    stateCell(node, node.check_problem || titles(node.id)), cell(node.data, 'wide soft'),
    cell(rate(node), node.hot ? 'n hot' : 'n'), failuresCell(node), cell('', 'wide'),
    time(node.p90_ms, 'p90', node.slow)));
  if (others <= 0) return [head, ...servers];
  const link = poolLink(name, `and ${many(others, 'more backend')}`);
  return [head, ...servers, el('tr', {}, el('td', { colSpan: POOL_COLUMNS.length, className: 'soft rest' }, link))];
}

/* The tables, those with findings first. */
function drawTables(S) {
  $('tables').hidden = !S.tables.length;
  const tables = S.tables.map((table) => ({ ...table, level: worstOf(S, (f) => f.table === table.name) || 'fine' }))
    .sort((a, b) => SEVERITY[a.level] - SEVERITY[b.level]);
  show('table-list', ...firstOf(tables, 'table', (table) => {
    const { name, level, source, rows, seconds, rows_on_hold: held, holds = [] } = table;
    const state = table.is_directory ? many(rows, 'known key') : seconds == null ? 'not read yet' : many(rows, 'row');
    const notes = [state, held && `${num(held)} on hold`, holds.length && `${num(holds.length)} moving`];
    return el('li', {}, icon(level), el('span', {}, name, el('small', { className: 'under' }, source)),
      end(notes.filter(Boolean).join(', ')));
  }));
}

/* Where a key goes on each route, and in each pool with a listener of its own. The search of the table of pools narrows
   the list. Routes with a table come first, because the key decides their pool. */
async function explainInPools(key) {
  const all = await ask('v1/explain/all', { body: { key }, wait: POOLS_ANSWER_MS });
  const found = all.filter(({ pool }) => matches('pools', pool || ''));
  const places = (found.length ? found : all).sort((a, b) => !a.explanation.place - !b.explanation.place);
  const items = firstOf(places, 'place', ({ route, pool, explanation: { choice, why, place } }) => {
    const steps = [route && 'route ' + route, pool && poolLink(pool), choice ? bold(choice) : 'no backend'];
    const reason = place || !choice ? el('small', { className: 'under' }, why) : null;
    return el('li', {}, el('span', {}, ...steps.filter(Boolean).flatMap((step) => [' → ', step]).slice(1), reason));
  });
  const hint = places.length > LISTED_MAX ? el('p', { className: 'soft' }, 'Search for a pool, and ask again.') : null;
  return [el('p', {}, el('code', {}, key), places.length ? ' goes to:' : ' goes to no backend.'),
    el('ul', { className: 'list' }, ...items), hint];
}
