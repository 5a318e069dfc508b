'use strict';
/* Draws the page after each answer, says so when there is none, and connects buttons with what they do. */

/* After `LATE_MS` without an answer, the header shows the age of the data. After `OLD_MS`, the verdict says that there
   is no answer, and the buttons that change the cluster are disabled. */
const LATE_MS = 3000, OLD_MS = 8500;

/* The last judgement, which stays on the page while no answers come. */
let S = null;

function render() {
  performance.clearMeasures();
  const start = performance.now(), silence = known.silentSince ? Date.now() - known.silentSince : 0;
  const unusual = unusualState(silence), age = Math.round((Date.now() - known.heard) / 1000);
  if (known.overview) S = judge();
  const hasNodes = S?.partitions > 0 && S.nodes.length > 0;
  $('rest').hidden = !hasNodes && !S?.pools.length;
  $('shares').hidden = $('nodes').hidden = !hasNodes;
  $('skip').href = S?.pools.length ? '#pools' : '#nodes';
  $('login').hidden = !/^(no|wrong)_token$/.test(known.trouble?.reason);
  $('page').classList.toggle('old', unusual != null);
  $('page').classList.toggle('late', unusual != null || silence > LATE_MS);
  const from = known.overview ? `, as ${known.overview.asked} sees it` : '';
  say($('live'), unusual ? 'Not live' : silence > LATE_MS ? `Last response ${age} s ago` : 'Live' + from);
  if (unusual) drawVerdict(unusual);
  drawHeader(S);
  if (S) {
    const mayOrder = !unusual;
    drawHeadings(S);
    if (!unusual) lastVerdict = drawHealth(S);
    drawFacts(S);
    const mapStart = performance.now();
    drawMap(S);
    performance.measure('map', { start: mapStart });
    drawPools(S);
    if (hasNodes) drawTable(S);
    drawMoves(S, mayOrder);
    drawResponses(S);
    drawRoutes(S);
    drawTables(S);
    drawEvents(S);
    drawNode(S, mayOrder);
    if (!unusual) followExplanation();
  }
  performance.measure('update', { start });
}

/* What to say instead of the state of the cluster; `null` while the page is up to date. */
function unusualState(silence) {
  const { trouble, overview, hasStopped } = known;
  const then = overview && S ? [point('note', `What you see below is from ${clock(known.heard)}.`)] : [];
  if (hasStopped) return unauthorised(trouble, then);
  if (!overview && !trouble) return { level: 'note', title: 'Connecting …', points: [] };
  if (trouble instanceof Refusal && (!overview || silence > LATE_MS)) {
    const title = trouble.reason === 'starting' ? 'The process is starting.' : 'The response was an error.';
    const text = `${sentence(trouble.message)} ${sentence(trouble.next)}`;
    return { level: trouble.reason === 'starting' ? 'busy' : 'bad', title, points: [point('note', text), ...then] };
  }
  if (!overview) {
    const text = 'The admin listener does not respond. The web UI keeps trying.';
    return { level: 'bad', title: 'No response.', points: [point('bad', text)] };
  }
  if (silence > OLD_MS) {
    const text = `This is about ${overview.asked} and the way to it; the cluster may be well. `;
    const title = `No response for ${Math.round((Date.now() - known.heard) / 1000)} s.`;
    const points = [...then, said(), point('note', text, ...otherMembers()), point('note', 'The web UI keeps trying.')];
    return { level: 'bad', title, points };
  }
  if (overview.isolated_seconds != null) {
    const silent = lasts(overview.isolated_seconds);
    const text = `It has heard nothing from other members for ${silent}. What you see below may be outdated. `;
    const points = [point('bad', text, bold('Start them, or check the network. '), ...otherMembers()), said()];
    return { level: 'bad', title: `${overview.asked} is cut off.`, points };
  }
  if (!overview.ready && !overview.nodes.length && !overview.backends) {
    const points = [point('warn', sentence(overview.reason || 'no reason given; see its log'))];
    return { level: 'warn', title: `${overview.asked} is not ready.`, points };
  }
  return null;
}

/* The last verdict, quoted. */
let lastVerdict = '';
const said = () => (lastVerdict ? point('note', `The last verdict was: “${lastVerdict}”`) : null);

/* Links to the pages of other members. */
function otherMembers() {
  const links = known.members.filter(({ id, admin }) => admin && id !== known.overview.asked).slice(0, 8)
    .map(({ id, admin }) => el('a', { href: `http://${admin}/`, textContent: id }));
  return links.length ? ['Ask another member: ', ...links.flatMap((link) => [link, ' '])] : [];
}

function unauthorised(trouble, then) {
  if (trouble.reason === 'no_token') {
    const setting = el('code', {}, 'admin.token_file');
    const text = ['This listener asks for the token in its ', setting, '. The web UI keeps it as long as this tab.'];
    return { level: 'note', title: 'Please sign in.', points: [point('note', ...text), ...then] };
  }
  if (trouble.reason === 'wrong_token') return { level: 'warn', title: 'This is not the right token.', points: then };
  const retry = point('note', 'The web UI has stopped asking. ', button('Try again', 'retry', '', { className: 'link' }));
  const text = `${sentence(trouble.message)} ${sentence(trouble.next)}`;
  return { level: 'bad', title: 'You may not see this.', points: [point('bad', text), retry, ...then] };
}

function resume() {
  Object.assign(known, { hasStopped: false, trouble: known.overview ? known.trouble : null });
  poll(render);
}

/* The button for the opposite order takes the place of the pressed one, and gets the focus. */
async function pause(order, pressed) {
  pressed.disabled = true;
  view.orderError = '';
  try {
    await ask('v1/' + order, { order: true });
    view.focusedOrder = order === 'pause' ? 'resume' : 'pause';
  } catch (error) {
    view.orderError = errorText(error);
    view.focusedOrder = order;
  }
  render();
  poll(render);
}

/* Explains the last key again whenever its owners may have changed. */
let explained = { text: '', state: '' };
function followExplanation() {
  const nodes = S.allNodes.map(({ id, state, phase }) => id + state + phase).join();
  const state = `${S.digest} ${nodes} ${S.tables.map((table) => table.rows_changed)}`;
  if (!explained.text || explained.state === state) return;
  explained.state = state;
  explain(explained.text).then(() => drawMap(S));
}

const ACTIONS = {
  node: openNode, close: () => $('node').close(), preview: (id) => preview(id), commit, keep, pause, retry: resume,
  sort: (key, pressed) => { sortBy(pressed.dataset.table, key); render(); },
  findings: () => { view.findings = Infinity; render(); },
};

/* One listener for all buttons, as the lists are updated in place. */
document.addEventListener('click', ({ target }) => {
  const pressed = target.closest('[data-do]');
  if (!pressed || (pressed.closest('#node') && performance.now() - dialog.changedAt < NEW_BUTTON_MS)) return;
  ACTIONS[pressed.dataset.do](pressed.dataset.arg, pressed);
});
$('node').addEventListener('close', () => { dialog.id = ''; });
for (const [table, prefix] of Object.entries(PREFIXES)) {
  $(prefix + 'more').addEventListener('click', () => { view[table].rows += 100; render(); });
  $(prefix + 'find').addEventListener('input', ({ target }) => { view[table].find = target.value.trim(); render(); });
  // The browser restores the text of the box on the way back, without an event of the box.
  addEventListener('pageshow', () => setTimeout(() => $(prefix + 'find').dispatchEvent(new Event('input'))));
}
$('older').addEventListener('click', () => { view.events += 50; drawEvents(S); });
$('tint').addEventListener('change', ({ target }) => { map.tint = target.value; drawMap(S); });
$('ask').addEventListener('submit', async (event) => {
  event.preventDefault();
  explained.text = $('q').value;
  await explain(explained.text);
  drawMap(S);
});
$('login').addEventListener('submit', (event) => {
  event.preventDefault();
  tokens.ringwayToken = $('token').value.trim();
  $('token').value = '';
  resume();
});
$('map').addEventListener('pointermove', (event) => describeNode(S, nodeAt(event, S)));
$('map').addEventListener('pointerleave', () => describeNode(S, -1));
$('map').addEventListener('click', (event) => {
  const node = S.nodes[nodeAt(event, S)];
  if (node) openNode(node.id);
});
$('map').addEventListener('keydown', (event) => {
  const steps = { ArrowRight: 1, ArrowLeft: -1, ArrowDown: map.columns, ArrowUp: -map.columns };
  const step = steps[event.key], now = map.pointed;
  if (step) {
    event.preventDefault();
    describeNode(S, Math.min(S.nodes.length - 1, Math.max(0, now < 0 ? 0 : now + step)));
  }
  if (event.key === 'Enter' && now >= 0) openNode(S.nodes[now].id);
});
// A link from the table of all pools names a backend of this pool.
const linked = new URLSearchParams(location.hash.slice(1)).get('backend');
new ResizeObserver(() => { if (S) drawMap(S); }).observe($('map'));
matchMedia('(prefers-color-scheme: dark)').addEventListener('change', () => { if (S) drawMap(S); });
document.addEventListener('visibilitychange', () => { if (!document.hidden) poll(render); });
setInterval(() => { if (known.silentSince && Date.now() - known.silentSince > LATE_MS) render(); }, 1000);
poll(render).then(() => { if (linked && S) openNode(linked); });
