'use strict';
/* Ordinary servers, which `overview.backends` lists. Their readers think of servers, addresses, errors and health checks:
   the words and figures here replace those about partitions and copies. */

/* What happens to the requests for a key: see `countPartitions`. */
const SHARE_NAMES = ['Served by their server', 'To move', 'Their server is down, another one serves them',
  'Their server fails'];

/* The share of the requests that failed in the last seconds; `null` without requests. */
const FAILED_SECONDS = 10;
function failedShare({ history: { rows, step_ms: step } }) {
  const recent = rows.slice(-Math.ceil((FAILED_SECONDS * 1000) / step));
  const [requests, failed] = [0, 1].map((k) => recent.reduce((sum, row) => sum + row[k], 0));
  return requests ? failed / requests : null;
}

/* What clients notice, as the second sentence of the headline. */
function clientsNotice(S, problem) {
  const share = failedShare(S);
  if (share) return `${capital(percent(share))} of the requests fail.`;
  return share === 0 && problem?.isOfHealth ? 'No request fails.' : '';
}

/* The headings, which say “Nodes” and “Copies” for a storage cluster. */
function drawHeadings({ isList, isRedis }) {
  say($('h-map'), isList ? 'Shares of the keys' : 'Who owns what');
  say($('tint-state'), isList ? 'Keys' : 'Copies');
  say($('h-nodes'), isList ? 'Servers' : 'Nodes');
  $('q').placeholder = isRedis ? 'Key of database 0' : isList ? 'Key, path or URL' : 'Key, as clients send it';
}

/* The point below “All is well”. */
function allServersAnswer(S) {
  const up = many(S.upCount, 'server answers', 'servers answer');
  return `${up}${failedShare(S) === 0 ? ', and no request fails' : ''}. The list comes from ${S.backends.source}.`;
}

/* Requests and failures of a server or a route in the last minute. */
const failuresOf = ({ minute }) => (minute ? minute.errors + minute.unanswered : 0);
function failuresText(counts) {
  const failures = failuresOf(counts);
  return failures ? `${num(failures)} (${percent(failures / counts.minute.requests)})` : '0';
}

function serverFacts(S, fact, { perSecond, failed, slowest, waiting }) {
  const listed = S.nodes.filter((n) => n.takesPart).length;
  const connections = S.nodes.reduce((sum, n) => sum + (n.connections || 0), 0);
  return [fact('Servers up', num(S.upCount), 'of ' + num(listed), S.upCount < listed && 'bad'),
    perSecond, failed, slowest, fact('Connections', num(connections), 'to the servers'), waiting];
}

const SERVER_COLUMNS = [['id', 'Server'], ['level', 'State'], ['since_ms', 'Since', 'wide'], ['data', 'Address', 'wide'],
  ['per_second', 'Requests/s', 'n'], ['failures', 'Failed in 1 min', 'n'], ['p90_ms', '9 of 10 within', 'n wide'],
  ['connections', 'Connections', 'n wide']];
function serverRow(S, node, cell, gauge) {
  const began = node.isFaulty && known.events.findLast((e) => e.kind === 'requests_fail' && e.subject === node.id);
  const since = began ? began.at_ms : node.since_ms;
  const state = el('td', { className: 'state' }, icon(node.level), ' ' + node.word,
    node.check_problem ? el('small', { textContent: node.check_problem }) : null);
  return [state, cell(since ? clock(since, S.at) : '–', 'wide'), cell(node.data, 'wide'),
    gauge(node, 'per_second', rate(node), node.hot ? 'hot' : ''), cell(failuresText(node), node.failures ? 'n hot' : 'n'),
    cell(millis(node.p90_ms), node.slow ? 'n wide hot' : 'n wide'), cell(num(node.connections || 0), 'n wide')];
}

/* The routes, those with the most failures first. */
function drawRoutes({ routes, isRedis }) {
  $('routes').hidden = isRedis || !routes?.length;
  if ($('routes').hidden) return;
  const sorted = [...routes].sort((a, b) => failuresOf(b) - failuresOf(a) || b.minute.requests - a.minute.requests);
  show('route-list', ...sorted.slice(0, 12).map((route) => {
    const { name, minute: { requests } } = route, failures = failuresOf(route);
    const text = failures ? `${failuresText(route)} of ${many(requests, 'request')} failed` : many(requests, 'request');
    const level = !failures ? 'note' : failures * 20 >= requests ? 'bad' : 'warn';
    return el('li', {}, icon(level), name, el('span', { className: 'end soft', textContent: text }));
  }));
}

/* The server for a key, or for a request if the text is a path or a URL. */
async function explainToReader(text) {
  const isRequest = !known.overview.backends.is_redis && /^(\/|https?:)/.test(text);
  const target = text.replace(/^https?:\/\/[^/]*/, '') || '/', host = text.match(/^https?:\/\/([^/]+)/)?.[1];
  const headers = host ? [['host', host]] : [];
  const answer = isRequest ? await ask('v1/explain/request', { body: { method: 'GET', target, headers } })
    : { explanation: await ask('v1/explain', { body: { key: text } }) };
  const { explanation } = answer, of = answer.route ? [' takes the route ', bold(answer.route)] : [];
  if (!explanation) return [el('p', {}, el('code', {}, text), ...of, '. It has no key, so any server may get it.')];
  map.partition = explanation.partition;
  const { choice, key, owners, why } = explanation, others = owners.map(({ id }) => id).filter((id) => id !== choice);
  const goal = choice ? [' goes to ', bold(choice), '.'] : [' goes nowhere: no server is up.'];
  const line = of.length ? [...of, ', has the key ', el('code', {}, decodeURIComponent(key)), ', and', ...goal] : goal;
  return [el('p', {}, el('code', {}, text), ...line),
    el('p', { className: 'soft' }, `Why: ${why}.`, others.length ? ` If it fails: ${others.join(', then ')}.` : '')];
}

/* The dialogue about a server: its figures, and how to stop it or take it out. */
function serverDialog(S, node) {
  const { id, data, minute } = node, others = S.nodes.filter((n) => n.up && n.takesPart && n !== node).length;
  const { last_check: check } = node;
  const figures = [`Address ${data}`, node.check_problem ? `health check fails: ${node.check_problem}` : '',
    check ? `last health check at ${clock(check.at_ms, S.at)}, in ${millis(check.took_ms)}` : '',
    many(node.connections || 0, 'open connection'),
    minute?.requests ? `${failuresText(node)} of ${many(minute.requests, 'request')} failed in the last minute` : ''];
  const stop = !node.up ? point('note', 'It does not answer. Start it again.')
    : S.isRedis ? point('bad', bold('No. '), 'No other server has its keys, so commands for them fail. If it has a replica, '
      + 'let that one take over first.')
    : others ? point('fine', bold('Yes. '), 'Other servers get its requests meanwhile. They do not have what this server '
      + 'keeps in memory, such as sessions.')
      : point('bad', bold('No. '), 'No other server is up.');
  return [el('p', { className: 'soft' }, figures.filter(Boolean).join(', ') + '.'),
    el('h3', {}, 'May I stop it for a few minutes?'), el('ul', {}, stop),
    el('h3', {}, 'How do I take it out for good?'),
    S.isRedis ? el('p', {}, 'The proxy does not move keys. docs/REDIS.md says what a changed list means.')
      : el('p', {}, `Change the list in ${S.backends.source}. `, el('code', {}, 'drain: true'),
      ' gives its keys to the other servers, and it stays listed until you remove it. How many keys these are: ',
      el('code', {}, 'ringway plan --drain ' + id))];
}
