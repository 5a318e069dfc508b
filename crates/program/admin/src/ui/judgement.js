'use strict';
/* Prepares the answers for drawing. The listener's findings say what is wrong, and how bad it is. This file adds only
   the colours of the map, and details about nodes. */

/* The states of a partition, from calm to bad. */
const WELL = 0, TO_MOVE = 1, SHORT = 2, UNSERVED = 3;
const STATE_NAMES = ['All copies', 'To move', 'A copy is missing', 'Not served'];
const STATE_WORDS = { alive: 'Up', suspect: 'Not responding', failing: 'Not responding', errors: 'Errors', dead: 'Down',
  left: 'Stopped', unknown: 'Not seen yet' };
const IMPAIRED_WORDS = {
  disk_full: 'disk full', disk_slow: 'disk slow', store_fails: 'disk fails', cpu_starved: 'short of CPU time',
  data_port_blocked: 'data port blocked', link_flaps: 'link flaps', crash_loop: 'keeps crashing',
  compacting: 'compacting', cut_off: 'cut off',
};
/* The icon and colour for each level of the listener. */
const LEVELS = { problem: 'bad', warning: 'warn', leaving: 'busy', ok: 'fine', idle: 'note' };
/* The columns of a row of the history. */
const ANSWERED = 0, FAILED = 1, P99 = 2, WAITING = 3, REFUSED = 4, ABANDONED = 5;

/* All that one update shows. Without `cluster`, the process has only pools. */
function judge() {
  const { overview, table, process } = known, { cluster, backends } = overview;
  // The page of a single pool stands for the whole process.
  const hasPools = process?.pools.length > (process?.only ? 1 : 0);
  const { history, minute, routes = [] } = hasPools ? process : overview;
  const S = { ...overview, ...(cluster && table), at: overview.at_ms, minute, routes, tables: process?.tables || [],
    isClaimed: cluster?.ownership === 'claimed', isList: !cluster || backends != null, protocol: backends?.protocol };
  S.history = { ...history, rows: history.rows.map((row, i) => [...row, history.refused[i], history.abandoned[i]]) };
  // The listener leaves out empty lists.
  if (S.moves) S.moves = { awaited: [], ...S.moves };
  S.nodes = nodesOf(overview.nodes, S.ids || []).map(withWords);
  S.pools = hasPools ? process.pools.map((pool) => poolOf(pool, S.findings)) : [];
  S.allNodes = [...S.nodes, ...S.pools.flatMap((pool) => pool.nodes)].filter((node) => node.takesPart);
  S.hasMemory = S.nodes.some(memoryText);
  S.upCount = S.allNodes.filter((node) => node.up).length;
  S.names = [S.asked, ...[...S.nodes, ...S.allNodes].map((node) => node.id), ...routes.map((route) => route.name)];
  const units = [cluster && (S.protocol?.unit || 'requests'), ...S.pools.map((pool) => pool.protocol.unit)];
  S.units = [...new Set(units.filter(Boolean))].sort().reverse();
  S.unit = S.units.join(' and ');
  if (!cluster) return S;
  Object.assign(S, countPartitions(S));
  S.nodes.forEach((node, i) => Object.assign(node, { gets: S.gets[i], critical: S.critical[i] }));
  S.usual = { per_second: median(S.nodes.map((n) => n.per_second)), p90_ms: median(S.nodes.map((n) => n.p90_ms)) };
  return S;
}

/* The nodes in the order of the table of owners, which may lack nodes that own nothing. */
function nodesOf(nodes, ids) {
  const byId = new Map(nodes.map((node) => [node.id, node])), listed = new Set(ids);
  const absent = { zone: '', phase: 'active', state: 'unknown', level: 'idle', primaries: 0, owned: 0 };
  return [...ids.map((id) => byId.get(id) || { ...absent, id }), ...nodes.filter(({ id }) => !listed.has(id))];
}

/* A node with its state in words, and with the icon for its level. */
function withWords(node) {
  const { state, phase, owned, level } = node, isFaulty = state === 'errors';
  const leaving = phase !== 'active' && (owned ? 'leaving' : phase === 'evicted' ? 'evicted' : 'drained');
  const words = [STATE_WORDS[state] || state, leaving, IMPAIRED_WORDS[node.impaired], node.slow && 'slow',
    node.hot && 'hot', isMemoryHigh(node) && `memory ${percent(node.memory_bytes / node.memory_max_bytes)} full`,
    node.warming != null && `warming, ${node.warming} %`];
  return { ...node, level: LEVELS[level], word: words.filter(Boolean).join(', '), takesPart: level !== 'idle',
    up: state === 'alive' || isFaulty, isFaulty, failures: failuresOf(node) };
}

/* The icon of the worst finding that passes the test; `undefined` if there is none. */
const worstOf = ({ findings }, test) => LEVELS[findings.find(test)?.level];

/* The rows of the history that cover the last seconds. */
const lastRows = ({ history }, seconds) => history.rows.slice(-Math.ceil((1000 * seconds) / history.step_ms));
const total = (rows, column) => sumOf(rows, (row) => row[column]);

/* Counts partitions by state, and by state and primary (`cells`). For each node: `gets`, the copies that it is to get;
   `critical`, the partitions that cannot be served while this node is stopped. One pass takes a few milliseconds for
   65,536 partitions, and happens only when owners or the health of nodes have changed. */
let counted = { key: '' };
function countPartitions({ digest, owners, wanted, width, partitions, nodes, isClaimed, isList, protocol, cluster }) {
  const up = Uint8Array.from(nodes, (node) => node.up), faulty = nodes.map((node) => +node.isFaulty);
  const key = digest + up.join('') + faulty.join(''), isAnyUp = up.includes(1);
  if (counted.key === key) return counted;
  const whenDown = protocol?.fails_over ? SHORT : UNSERVED;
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
    const s = isList ? (faulty[first] || !isAnyUp ? UNSERVED : up[first] ? WELL : whenDown)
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

/* What the page knows about the node of a finding besides the finding: since when, and what clients feel. */
function detailOf(S, { code }, node) {
  if (code === 'drained' && !S.isList) return progressOf(S, node);
  if (code !== 'backend_down') return '';
  const away = (S.at - (node.since_ms || S.at)) / 1000, since = away >= 8 ? `This has lasted ${lasts(away)}.` : '';
  if (!S.isClaimed || !node.owned) return since;
  if (node.phase !== 'active') return `${since} ${progressOf(S, node)}`;
  if (node.primaries && S.service.served === S.partitions && away < 30) {
    const waiting = S.history.rows.at(-1)?.[WAITING];
    const wait = waiting ? ` Until then ${many(waiting, 'request waits', 'requests wait')}.` : '';
    return 'Others take over its partitions, which takes a few seconds.' + wait;
  }
  const replacing = node.since_ms && S.replace_after_seconds;
  const later = replacing && (away < replacing
    ? `From ${clock(node.since_ms + replacing * 1000, S.at)} on, others copy what it had.`
    : 'It has been away for long: others copy what it had.');
  return [since, takeoverOf(S, node, away), later].filter(Boolean).join(' ');
}

/* What the takeover of a node's partitions has cost. */
function takeoverOf(S, node, away) {
  const took = known.groups.findLast((g) => g.kind === 'takeover' && Math.abs(g.at_ms - node.since_ms) < 30000);
  if (!took) return '';
  const text = `${many(took.count, 'partition')} got a new primary`;
  const rows = lastRows(S, away + 10);
  if (away > 120 || !rows.length) return text + '.';
  const waited = Math.max(...rows.map((row) => row[WAITING])), failed = total(rows, FAILED);
  // Requests that were open at the node are not counted as waiting, so a count of 0 proves nothing.
  const wait = waited ? `${many(waited, 'request')} waited at once, ` : '';
  return `${text}: ${wait}${failed ? many(failed, 'request') : 'no request'} failed.`;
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
