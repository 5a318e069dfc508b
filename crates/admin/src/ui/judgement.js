'use strict';
/* What the answers mean: the state of each partition and node, and the list of problems with what to do about them. */

/* The states of a partition, from calm to bad. */
const WELL = 0, TO_MOVE = 1, SHORT = 2, UNSERVED = 3;
const STATE_NAMES = ['All copies', 'To move', 'A copy is missing', 'Not served'];
const HEALTH_WORDS = { alive: 'Up', suspect: 'Not answering', dead: 'Down', left: 'Stopped', unknown: 'Not seen yet' };
const DISK_WORDS = { disk_full: 'disk full', disk_slow: 'disk slow', store_fails: 'disk fails' };

/* The state of the cluster for one update: what was answered, and what follows from it. */
function judge() {
  const { overview, table } = known, { cluster } = overview;
  const S = { ...overview, ...table, isClaimed: cluster.ownership === 'claimed', at: overview.at_ms };
  S.isList = overview.backends != null;
  // No other server of Redis stands in for one that is down.
  S.isRedis = Boolean(overview.backends?.is_redis);
  // The listener leaves out an empty list of awaited nodes.
  if (S.moves) S.moves = { awaited: [], ...S.moves };
  const byId = new Map(overview.nodes.map((node) => [node.id, node]));
  const absent = { zone: '', phase: 'active', health: 'unknown', primaries: 0, owned: 0 };
  // The table numbers the nodes. Nodes that own nothing may be missing there.
  const rest = overview.nodes.filter((node) => !table.ids.includes(node.id));
  S.nodes = [...table.ids.map((id) => ({ ...(byId.get(id) || absent), id })), ...rest.map((node) => ({ ...node }))];
  // Ordinary servers that answer, but fail many requests.
  const faulty = new Set((S.backends?.answers || []).map(({ node }) => node));
  for (const node of S.nodes) {
    node.isFaulty = faulty.has(node.id);
    node.up = node.health === 'alive' && !node.failing;
  }
  Object.assign(S, countPartitions(S));
  judgeNodes(S);
  // The process's own faults are not those of its single pool.
  S.problems = problemsOf(S, [...overview.problems, ...(known.failures || [])]);
  return S;
}

/* Counts partitions by state, and by state and primary (`cells`). For each node: `gets`, the copies that it is to get;
   `critical`, the partitions that cannot be served while this node is stopped. One pass takes a few milliseconds for
   65,536 partitions, and happens only when owners or the health of nodes have changed. */
let counted = { key: '' };
function countPartitions({ digest, owners, wanted, width, partitions, nodes, isClaimed, isList, isRedis, cluster }) {
  const up = Uint8Array.from(nodes, (node) => node.up), faulty = nodes.map((node) => +node.isFaulty);
  const key = digest + up.join('') + faulty.join(''), isAnyUp = up.includes(1);
  if (counted.key === key) return counted;
  const state = new Uint8Array(partitions), cells = new Uint32Array(nodes.length * 4), count = [0, 0, 0, 0];
  const gets = new Uint32Array(nodes.length), critical = new Uint32Array(nodes.length);
  for (let p = 0, from = 0; p < partitions; p++, from += width) {
    let have = 0, live = 0, moves = false;
    for (let k = from; k < from + width; k++) {
      if (owners[k] !== NONE) { have++; live += up[owners[k]]; }
      if (owners[k] === wanted[k]) continue;
      moves = true;
      let isNew = wanted[k] !== NONE;
      for (let j = from; j < from + width; j++) if (owners[j] === wanted[k]) isNew = false;
      if (isNew) gets[wanted[k]]++;
    }
    const first = owners[from], enough = isClaimed ? (have >> 1) + 1 : 1;
    const isServed = live >= enough && (up[first] || !isClaimed);
    const s = isList ? (faulty[first] || !isAnyUp ? UNSERVED : up[first] ? WELL : isRedis ? UNSERVED : SHORT)
      : !isServed ? UNSERVED : live < Math.min(width, cluster.replicas) ? SHORT : moves ? TO_MOVE : WELL;
    if (live <= enough) for (let k = from; k < from + width; k++) if (up[owners[k]]) critical[owners[k]]++;
    state[p] = s;
    count[s]++;
    if (first !== NONE) cells[first * 4 + s]++;
  }
  counted = { key, state, cells, count, gets, critical };
  return counted;
}

function median(values) {
  const positive = values.filter((value) => value > 0).sort((a, b) => a - b);
  return positive[positive.length >> 1] || 0;
}

function judgeNodes(S) {
  S.usual = { per_second: median(S.nodes.map((n) => n.per_second)), p90_ms: median(S.nodes.map((n) => n.p90_ms)) };
  S.nodes.forEach((n, i) => {
    Object.assign(n, { gets: S.gets[i], critical: S.critical[i], takesPart: n.owned > 0 || n.phase === 'active' });
    n.failures = failuresOf(n);
    n.level = levelOf(n);
    const leaving = n.phase !== 'active' && (n.owned ? 'leaving' : n.phase === 'evicted' ? 'evicted' : 'drained');
    const health = n.failing ? 'Not answering' : n.up && n.isFaulty ? 'Errors' : HEALTH_WORDS[n.health] || n.health;
    n.word = [health, leaving, DISK_WORDS[n.impaired],
      n.slow && 'slow', n.hot && 'hot'].filter(Boolean).join(', ');
  });
  S.upCount = S.nodes.filter((n) => n.up && n.takesPart).length;
}

function levelOf(n) {
  if (!n.takesPart) return 'note';
  if (n.failing || n.isFaulty || n.health === 'dead' || n.health === 'unknown') return 'bad';
  if (!n.up || n.impaired) return 'warn';
  return n.phase !== 'active' ? 'busy' : n.slow || n.hot ? 'warn' : 'fine';
}

/* Problems, worst first. Those of `ringway status` keep its words, except where the page knows more about a node. */
function problemsOf(S, problems) {
  const list = [], told = new Set(), names = [S.asked, ...S.nodes.map((n) => n.id)];
  for (const node of S.nodes.filter((n) => n.takesPart && !n.up && !n.isFaulty && !S.isRedis)) {
    const isUrgent = S.isList ? !S.upCount : S.count[UNSERVED];
    const urgency = isUrgent ? { rank: 0, level: 'bad' } : { rank: 1, level: 'warn' };
    list.push({ ...urgency, node, isOfHealth: true, ...absence(S, node) });
    told.add(node.id);
  }
  const add = (rank, isOfHealth, { fault, next, node: id }) => {
    if (told.has(id)) return;
    const node = S.nodes.find((n) => n.id === id);
    // The headline has room for the first part of a fault.
    const [, head, rest] = fault.match(/^(.*?)(?:[:;] (.*))?$/s);
    const text = { title: sentence(head, names), text: sentence(rest, names), next: sentence(next, names) };
    // Another server takes the place of one that is down. Failed requests are worse.
    const urgency = S.isList && isOfHealth ? { rank: 0, level: 'bad' } : { rank, level: 'warn' };
    list.push({ ...urgency, node, isOfHealth, ...text });
  };
  problems.forEach((problem) => add(2, true, problem));
  [...(S.warnings || []), ...(known.warnings || [])].forEach((warning) => add(4, false, warning));
  for (const node of S.nodes.filter((n) => n.takesPart && n.phase !== 'active' && n.up)) {
    list.push({ rank: 9, level: 'busy', title: `${node.id} is leaving.`, text: progressOf(S, node), node });
  }
  return list.sort((a, b) => a.rank - b.rank);
}

/* A node that does not answer: since when, what clients feel, and what to do. */
function absence(S, node) {
  const away = (S.at - (node.since_ms || S.at)) / 1000, isDown = node.health === 'dead' || node.health === 'left';
  const title = node.id + (node.health === 'left' ? ' is stopped.' : isDown ? ' is down.' : ' does not answer.');
  const waiting = S.history.rows.at(-1)?.[3] || 0;
  if (S.isClaimed && S.count[UNSERVED] && away < 30) {
    const wait = waiting ? ` Until then ${many(waiting, 'request waits', 'requests wait')}.` : '';
    return { title, text: 'Others take over its partitions, which takes a few seconds.' + wait };
  }
  const text = [away >= 8 && `For ${lasts(away)} now.`];
  if (S.isClaimed) {
    const short = node.owned && `${many(node.owned, 'partition has', 'partitions have')} one copy less.`;
    text.push(takeoverOf(S, node, away), short);
  } else if (node.owned) {
    text.push(node.check_problem && `It fails its health check: ${node.check_problem}.`,
      S.isList ? S.upCount > 0 && 'Other servers get its requests.'
        : 'Requests for its keys go to their next owner, if there is one.');
  }
  const replacing = S.replace_after_seconds;
  let rest = '';
  if (S.isClaimed && replacing && node.since_ms && node.owned) {
    const deadline = clock(node.since_ms + replacing * 1000, S.at);
    rest = away < replacing ? `It catches up by itself. From ${deadline} on, others copy what it had.`
      : 'It has been away for long: others copy what it had.';
  }
  const next = node.check_problem ? 'Repair it, or take it out of the list.' : isDown ? 'Start it again.' : '';
  return { title, text: text.filter(Boolean).join(' '), next, rest };
}

/* What the takeover of a node's partitions has cost. */
function takeoverOf(S, node, away) {
  const took = known.groups.findLast((g) => g.kind === 'takeover' && Math.abs(g.at_ms - node.since_ms) < 30000);
  if (!took) return '';
  const text = `${many(took.count, 'partition')} got a new primary`;
  const rows = S.history.rows.slice(-Math.ceil((away * 1000 + 10000) / S.history.step_ms));
  if (away > 120 || !rows.length) return text + '.';
  const waited = Math.max(...rows.map((row) => row[3])), failed = rows.reduce((sum, row) => sum + row[1], 0);
  const wait = waited ? `at most ${many(waited, 'request')} had to wait` : 'no request had to wait';
  return `${text}: ${wait}, ${failed ? num(failed) : 'none'} failed.`;
}

/* How far a leaving node is, and how long it still takes. */
function progressOf(S, node) {
  const left = S.moves?.leaving.find((row) => row.node === node.id);
  if (!left?.owned_then) return `${copies(node.owned)} still to go.`;
  const done = Math.max(0, left.owned_then - node.owned);
  node.done = done / left.owned_then;
  const time = S.moves.paused_by ? 'Moves are paused.' : `Time left: ${lasts(node.owned / S.moves.per_second)}.`;
  return `${percent(node.done)} done: ${num(done)} of its ${copies(left.owned_then)} are elsewhere. ${time}`;
}
