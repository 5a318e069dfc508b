'use strict';
/* What the page knows about the cluster, and how it learns it. `/v1/overview` is fetched every second, and the table of
   owners only when the overview names a new one. The page polls and uses no stream: a missed answer is noticed at once,
   and browsers open only six connections to a host. */

const POLL_MS = 1000, HIDDEN_POLL_MS = 10000;
const ANSWER_MS = 2000, TABLE_ANSWER_MS = 15000, POOLS_ANSWER_MS = 30000, PLAN_ANSWER_MS = 30000;
/* A process without pools is asked this often whether a reload has added some. */
const NO_POOLS_MS = 5000;
const EVENTS_MAX = 500;
/* The path of the page about the whole process. The pages of its pools are below. */
const ROOT = location.pathname.replace(/pools\/[^/]+\/$/, ''), IS_POOL_PAGE = ROOT !== location.pathname;
/* In a table of owners: no owner. */
const NONE = 0xffff;

/* The last answers. `heard` is the time of the last successful update. `trouble` is the last error since then, and
   `silentSince` the start of the first update since then. `process` is the
   answer of `/v1/pools`, which also serves as the `overview` of a process that has only pools, and several. */
const known = { heard: 0, trouble: null, silentSince: 0, hasStopped: false };
function forget() {
  Object.assign(known, { overview: null, table: null, members: [], events: [], groups: [], next: 0 });
}
forget();

/* The token lasts as long as the tab. A browser that forbids storage keeps it until the page is left. */
const tokens = (() => {
  try {
    return sessionStorage;
  } catch {
    return {};
  }
})();

/* An answer that is an error. `reason`, `detail` and `next` come from the listener. */
class Refusal extends Error {
  constructor(status, body) {
    super(body.detail || `the response was an error (${status})`);
    Object.assign(this, { status, reason: body.reason || '', next: body.next || '' });
  }
  /* Whether a login is needed before anything else is answered. */
  get asksForLogin() { return this.status === 401 || (this.status === 403 && this.reason !== 'not_an_operator'); }
}

/* An error for people: the listener's own words, if it has answered. */
function errorText(error) {
  return error instanceof Refusal ? `${sentence(error.message)} ${sentence(error.next)}` : 'There was no response.';
}

/* Sends a request to the listener, and returns the JSON of the answer. A request with a body, or with `order`, is a
   POST. */
async function ask(path, { body, order = false, wait = ANSWER_MS } = {}) {
  const token = tokens.ringwayToken;
  // `fetch` refuses such a header, as it would a request that gets no answer.
  if (token && /[^ -~]/.test(token)) throw new Refusal(401, { reason: 'wrong_token' });
  const headers = token ? { Authorization: 'Bearer ' + token } : {};
  const isPost = order || body !== undefined;
  if (isPost) Object.assign(headers, { 'Ringway-Admin': '1', 'Content-Type': 'application/json' });
  const answer = await fetch(path, {
    method: isPost ? 'POST' : 'GET', headers, body: JSON.stringify(body), cache: 'no-store', redirect: 'manual',
    signal: AbortSignal.timeout(wait),
  });
  // A proxy in front of the listener may require a login, and then redirects to its login page.
  if (answer.type === 'opaqueredirect') throw new Refusal(401, { detail: 'the response was a redirect to another page' });
  const json = await answer.json().catch((error) => {
    if (error.name === 'TimeoutError') throw error;
    return answer.ok ? Promise.reject(new Refusal(502, { detail: 'the response was not from ringway' })) : {};
  });
  if (!answer.ok) throw new Refusal(answer.status, json);
  return json;
}

/* Brings `known` up to date. */
async function refresh() {
  const process = await askForPools(), hasOwnNodes = !(process?.only && process.pools.length > 1);
  const overview = hasOwnNodes ? await ask('v1/overview') : { ...process, ready: true, nodes: [] };
  const hasRestarted = known.overview && known.overview.life !== overview.life;
  if (hasRestarted) forget();
  if (hasOwnNodes && known.table?.digest !== overview.owners) await refreshTable(known.table?.digest);
  const { events, groups = [], next } = await ask('v1/events?after=' + known.next);
  const isFirst = !known.overview;
  known.events = known.events.concat(events.filter(isShown)).slice(-EVENTS_MAX);
  if (hasRestarted) {
    const text = `${overview.asked} has restarted, and does not know what happened before`;
    known.events.push({ id: 0, at_ms: overview.life, kind: 'restarted', subject: overview.asked, text });
  }
  Object.assign(known, { process, overview, groups, next, heard: Date.now(), trouble: null, silentSince: 0 });
  // The page needs the other members only for links, so it fetches their list less often.
  if (hasOwnNodes && (isFirst || Date.now() - known.membersAsked > 30000)) await refreshMembers();
}

async function askForPools() {
  const { process, poolsAsked } = known;
  if (IS_POOL_PAGE || (process?.pools.length === 0 && Date.now() - poolsAsked < NO_POOLS_MS)) return process;
  known.poolsAsked = Date.now();
  return ask('v1/pools', { wait: POOLS_ANSWER_MS });
}

async function refreshTable(since) {
  const query = since ? '?since=' + encodeURIComponent(since) : '';
  const answer = await ask('v1/owners' + query, { wait: TABLE_ANSWER_MS });
  const { digest, partitions, copies: width } = answer;
  if (!answer.changes) {
    const numbers = (text) => new Uint16Array(Uint8Array.from(atob(text), (c) => c.charCodeAt(0)).buffer);
    const [owners, wanted] = [answer.owners, answer.wanted].map(numbers);
    known.table = { digest, partitions, width, ids: answer.nodes, owners, wanted };
    return;
  }
  for (const [partition, ...row] of answer.changes) {
    known.table.owners.set(row.slice(0, width), partition * width);
    known.table.wanted.set(row.slice(width), partition * width);
  }
  known.table = { ...known.table, digest };
}

async function refreshMembers() {
  const { members } = await ask('v1/members');
  Object.assign(known, { members, membersAsked: Date.now() });
}

/* Updates `known` at regular intervals. Calls `changed` after each update, also after a failed one. */
let timer = 0, isAsking = false;
async function poll(changed) {
  if (isAsking || known.hasStopped) return;
  clearTimeout(timer);
  isAsking = true;
  const begun = Date.now();
  known.silentSince ||= begun;
  try {
    await refresh();
  } catch (error) {
    known.trouble = error;
    known.hasStopped = error instanceof Refusal && error.asksForLogin;
  }
  isAsking = false;
  changed();
  // A listener that is slow to describe its pools rests for as long as it has worked.
  const pause = Math.max(document.hidden ? HIDDEN_POLL_MS : POLL_MS, known.trouble ? 0 : 2 * (Date.now() - begun));
  if (!known.hasStopped) timer = setTimeout(poll, Math.max(50, begun + pause - Date.now()), changed);
}
