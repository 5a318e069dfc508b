'use strict';
/* The pools of a proxy in front of several services. Each has a page of its own, below this one. */

const POOLS_MS = 5000;
/* The path of the page about the whole process. */
const ROOT = location.pathname.replace(/pools\/[^/]+\/$/, '');

async function refreshPools() {
  if (Date.now() - (known.poolsAsked || 0) < POOLS_MS) return;
  // The overview is asked next, and says what is wrong.
  const { pools, tables, failures = [], warnings = [] } = await ask('v1/pools').catch(() => known);
  Object.assign(known, { pools, tables, failures, warnings, poolsAsked: Date.now() });
}

const poolLink = (name) => el('a', { href: `${ROOT}pools/${name}/`, textContent: name });

/* The links in the header. */
function drawPools() {
  const { pools = [] } = known;
  $('pools').hidden = !pools.length;
  show('pools', ...pools.flatMap(({ name }, i) => [i ? ' ' : 'Pools: ', poolLink(name)]));
}

/* The verdict on a process whose servers are all in pools. */
function judgePools() {
  const troubles = ({ problems = [], failures = [] }) => [...problems, ...failures];
  const pools = known.pools || [], failing = pools.filter((pool) => troubles(pool).length);
  const line = (pool) => {
    const { name, idle, servers, per_second: perSecond, warnings = [] } = pool;
    const [trouble] = [...troubles(pool), ...warnings];
    const state = idle ? 'no requests, so its servers are not checked'
      : `${many(servers || 0, 'server')}, ${num(Math.round(perSecond))} requests/s`;
    const level = troubles(pool).length ? 'bad' : trouble ? 'warn' : idle ? 'note' : 'fine';
    return point(level, poolLink(name), `: ${state}. ${trouble ? sentence(trouble.fault) : ''}`);
  };
  const table = ({ name, rows, seconds, problem, holds = [], is_directory: isDirectory }) => {
    const state = isDirectory ? many(rows, 'known key') : seconds === undefined ? 'not read yet' : many(rows, 'row');
    const notes = [...(problem ? [sentence(problem.fault)] : []), ...holds.map((hold) => `${hold}.`)];
    return point(notes.length ? 'warn' : 'fine', `Table ${name}: ${state}. ${notes.join(' ')}`);
  };
  const { tables = [], failures = [], warnings = [] } = known;
  const own = [...failures.map((problem) => ['bad', problem]), ...warnings.map((problem) => ['warn', problem])];
  const points = own.map(([level, { fault, next }]) => point(level, `${sentence(fault)} ${sentence(next)}`));
  const title = failing.length ? `${failing.map(({ name }) => name).join(', ')}: something is wrong.`
    : failures.length ? 'Requests are refused.' : `${many(pools.length, 'pool')}, and nothing is wrong.`;
  const level = failing.length || failures.length ? 'bad' : 'fine';
  return { level, title, points: [...points, ...pools.map(line), ...tables.map(table)] };
}
