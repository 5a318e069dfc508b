'use strict';
/* Ordinary servers, which `overview.backends` lists. Their readers think of servers, addresses, errors and health
   checks: the words and figures here replace those about partitions and copies. */

/* What happens to the requests for a key: see `countPartitions`. */
const SHARE_NAMES = ['Served by their backend', 'To move', 'Their backend is down, another one serves them',
  'Their backend fails'];

/* The headings, which say “Nodes” and “Copies” for a storage cluster. */
function drawHeadings({ isList, protocol, pools }) {
  say($('h-map'), isList ? 'Shares of the keys' : 'Partition owners');
  say($('tint-state'), isList ? 'Keys' : 'Copies');
  say($('h-nodes'), !isList ? 'Nodes' : pools.length ? 'Backends outside pools' : 'Backends');
  $('q').placeholder = pools.length || protocol?.has_routes !== false ? 'Key, path or URL' : 'Key, as clients send it';
}

/* Requests and failures of a server or a route in the last minute. */
const failuresOf = ({ minute }) => (minute ? minute.errors + minute.unanswered : 0);
function failuresText(counts) {
  const failures = failuresOf(counts);
  return failures ? `${num(failures)} (${percent(failures / counts.minute.requests)})` : '0';
}
const failuresCell = (counts) => cell(failuresText(counts), counts.failures ? 'n hot' : 'n');

/* The classes of `minute.classes`. Every protocol counts in these. */
const CLASSES = [['1xx', 'upgrade'], ['2xx', 'success'], ['3xx', 'redirect, or not modified'],
  ['4xx', 'error of the client, or not found'], ['5xx', 'error of a backend or of the proxy']];
/* The classes that have occurred, each with its name, its meaning and its count. */
const classesOf = ({ minute }) =>
  (minute?.classes || []).map((count, i) => [...CLASSES[i], count]).filter(([, , count]) => count);

/* The responses that clients got, by class. */
function drawResponses(S) {
  const classes = classesOf(S), level = worstOf(S, ({ code }) => code === 'requests_rejected');
  $('responses').hidden = !classes.length;
  show('response-list', ...classes.map(([name, meaning, count]) => el('li', { 'data-k': name },
    icon((name === '4xx' && level) || 'note'),
    el('span', {}, name, el('small', { className: 'under' }, meaning)), end(num(count)))));
}

/* The state of a server or a pool, with a note below. */
const stateCell = ({ level, word }, note) =>
  el('td', { className: 'state' }, icon(level), ' ' + word, note ? el('small', { textContent: note }) : null);

/* The memory that a server reports, with its limit; empty if it reports none. */
const memoryText = ({ memory_bytes: used, memory_max_bytes: max }) =>
  (used == null ? '' : max ? `${size(used)} of ${size(max)}` : size(used));
/* From this share of its limit on, memory stands out. A cache is meant to be full, so that is no finding. */
const MEMORY_HIGH = 0.9;
const isMemoryHigh = ({ memory_bytes: used, memory_max_bytes: max }) => max > 0 && used >= MEMORY_HIGH * max;
function memoryCell(node) {
  const { memory_bytes: used, memory_max_bytes: max } = node;
  return el('td', { className: isMemoryHigh(node) ? 'n wide hot' : 'n wide' },
    used == null ? '–' : size(used), max ? el('small', { className: 'under' }, 'of ' + size(max)) : null);
}

/* Servers that report their memory show it in place of their connections. */
const serverColumns = ({ protocol, hasMemory }) => [['id', 'Backend'], ['level', 'State'],
  ['since_ms', 'Since', 'wide'], ['data', 'Address', 'wide'], ['per_second', capital(protocol.unit) + '/s', 'n'],
  ['failures', 'Failed in 1 min', 'n'], ['p90_ms', 'p90', 'n wide'],
  hasMemory ? ['memory_bytes', 'Memory', 'n wide'] : ['connections', 'Connections', 'n wide']];
function serverRow(S, node, gauge) {
  const isStart = (event) => event.kind === 'requests_fail' && subjectOf(S, event) === node.id;
  const since = (node.isFaulty && known.events.findLast(isStart)?.at_ms) || node.since_ms;
  return [stateCell(node, node.check_problem), cell(since ? clock(since, S.at) : '–', 'wide'), cell(node.data, 'wide'),
    gauge(node, 'per_second', rate(node), node.hot ? 'hot' : ''), failuresCell(node),
    cell(millis(node.p90_ms), node.slow ? 'n wide hot' : 'n wide'),
    S.hasMemory ? memoryCell(node) : cell(num(node.connections || 0), 'n wide')];
}

/* The first items of a list in the side column, and the number of the others. */
const LISTED_MAX = 8;
function firstOf(list, noun, item) {
  const others = list.length - LISTED_MAX;
  const rest = others > 0 ? el('li', { className: 'soft' }, `and ${many(others, 'more ' + noun)}`) : null;
  return [...list.slice(0, LISTED_MAX).map(item), rest];
}

/* The routes, those with the most failures first. */
function drawRoutes(S) {
  $('routes').hidden = !S.routes.length || S.protocol?.has_routes === false;
  const sorted = [...S.routes].sort((a, b) => failuresOf(b) - failuresOf(a) || b.minute.requests - a.minute.requests);
  show('route-list', ...firstOf(sorted, 'route', (route) => {
    const { name, pool, table } = route, requests = many(route.minute.requests, 'request');
    const target = table ? 'table ' + table : pool && poolLink(pool);
    return el('li', {}, icon(worstOf(S, (finding) => finding.route === name) || 'note'),
      el('span', {}, name, target ? el('small', { className: 'under' }, 'to ', target) : null),
      failuresOf(route) ? end(bold(failuresText(route)), ` of ${requests} failed`) : end(requests));
  }));
}

const isRequestText = (text) => /^(\/|https?:)/.test(text);

/* Asks what the routes make of a path or a URL. */
function askAboutRequest(text) {
  const target = text.replace(/^https?:\/\/[^/]*/, '') || '/', host = text.match(/^https?:\/\/([^/]+)/)?.[1];
  return ask('v1/explain/request', { body: { method: 'GET', target, headers: host ? [['host', host]] : [] } });
}

const routeSteps = (text, { route, pool }) => [el('code', {}, text),
  ...(route ? [' takes the route ', bold(route)] : []), ...(pool ? [' to the pool ', poolLink(pool)] : [])];

/* The sentence about a request whose backend no key decides. */
function withoutKey(text, request) {
  const rest = request.own_status ? `. The proxy itself responds with ${request.own_status}.`
    : '. It has no key, so any backend may get it.';
  return el('p', {}, ...routeSteps(text, request), rest);
}

/* A percent-encoded key as text. A key that is not UTF-8 stays encoded. */
function keyText(key) {
  try {
    return decodeURIComponent(key);
  } catch {
    return key;
  }
}

/* The server for a key, or for a request if the text is a path or a URL. */
async function explainToReader(S, text) {
  const isRequest = S.protocol?.has_routes !== false && isRequestText(text);
  if (!isRequest && S.pools.length) return explainInPools(text);
  const request = isRequest ? await askAboutRequest(text)
    : { explanation: await ask('v1/explain', { body: { key: text } }) };
  const { explanation, route, pool } = request, start = routeSteps(text, request);
  if (request.own_status || !explanation) return [withoutKey(text, request)];
  const { choice, key, owners, why, place } = explanation;
  if ((isRequest ? pool : place ? place.pool : S.pool) === S.pool) map.partition = explanation.partition;
  const others = owners.map(({ id }) => id).filter((id) => id !== choice);
  const protocol = S.pools.find(({ name }) => name === pool)?.protocol ?? S.protocol;
  const ifItFails = protocol?.fails_over === false ? ' No other backend gets this key.'
    : others.length ? ` If it fails: ${others.join(', then ')}.` : '';
  if (route) start.push(', has the key ', el('code', {}, keyText(key)), ', and');
  return [el('p', {}, ...start, ...(choice ? [' goes to ', bold(choice), '.'] : [' goes to no backend.'])),
    el('p', { className: 'soft' }, `Why: ${why}.`, ifItFails)];
}

/* The dialogue about a server: its figures, and how to stop it or take it out. */
function serverDialog(S, node) {
  const { id, data, minute } = node, others = S.nodes.filter((n) => n.up && n.takesPart && n !== node).length;
  const { last_check: check } = node, { fails_over: failsOver, has_routes: hasRoutes, unit, name } = S.protocol;
  const companion = S.backends.companions?.[id], isStopped = node.health === 'left';
  const figures = [`Address ${companion?.address ?? data}`, companion ? `companion ${companion.state}` : '',
    node.check_problem ? `${isStopped ? '' : 'health check fails: '}${node.check_problem}` : '',
    check ? `last health check at ${clock(check.at_ms, S.at)}, in ${millis(check.took_ms)}` : '',
    many(node.connections || 0, 'open connection'), memoryText(node) && `memory ${memoryText(node)}`,
    minute?.requests ? `${failuresText(node)} of ${num(minute.requests)} ${unit} failed in the last minute` : '',
    classesOf(node).map(([name, , count]) => `${num(count)} with ${name}`).join(', ')];
  const findings = S.findings.filter((finding) => finding.node === id && !finding.pool);
  const stop = !node.up ? point('note', 'It serves nothing at present.')
    : !failsOver && hasRoutes ? point('bad', bold('No. '), 'Requests for its keys wait through a short restart, and '
      + 'then get 503. Other backends get them only with ', el('code', {}, 'failover: true'), ', which suits caches.')
    : !failsOver ? point('bad', bold('No. '), `No other server has its keys, so ${unit} for them fail. If it has a `
      + 'replica, let that one take over first.')
    : S.cluster.replicas === 1 ? point('note', bold('Only if it is a cache. '), 'Its keys have no other owner.')
    : others ? point('fine', bold('Yes. '), 'Other backends get its requests meanwhile. They do not have what this '
      + 'backend keeps in memory, such as sessions.')
      : point('bad', bold('No. '), 'No other backend is up.');
  return [el('p', { className: 'soft' }, figures.filter(Boolean).join(', ') + '.'),
    ...findings.map(({ fault, next }) => el('p', {}, ...withCode(sentence(fault, [id]) + ' '), nextStep(next, [id]))),
    el('h3', {}, 'May I stop it for a few minutes?'), el('ul', {}, stop),
    el('h3', {}, 'How do I take it out for good?'),
    companion ? el('p', {}, el('code', {}, `ringway drain ${id}${S.backends.stores ? ' --wait' : ''}`),
      S.backends.stores ? ' moves its values to the other stores.'
      : failsOver ? ' gives its keys to the other backends.'
      : hasRoutes ? ', a copy of its data and a commit give its keys to the other backends.'
      : ', and a commit with --move, give its keys to the other servers.',
      ' Then stop its companion. For a backend that is '
      + 'gone: ', el('code', {}, `ringway evict ${id}`))
    : !failsOver && hasRoutes ? el('p', {}, 'Set ', el('code', {}, 'drain: true'), ` in ${S.backends.source}, and copy `
      + 'its data to the new owners. Then commit the change at every proxy, and take the backend out of the list.')
    : !failsOver ? el('p', {}, `Change the list, and commit it. The manual on ${name} says how its keys move.`)
      : el('p', {}, `Change the list in ${S.backends.source}. `, el('code', {}, 'drain: true'),
      ' gives its keys to the other backends, and it stays listed until you remove it. How many keys these are: ',
      el('code', {}, `ringway plan --drain ${id}${S.pool ? ' --pool ' + S.pool : ''}`))];
}
