'use strict';
/* Uses the page for operators as people do, in Chromium.

   usage: page.js cluster JSON    with the `admin` URL of a proxy, and the process ids of the `proxy` and its `nodes`
          page.js listener URL    with the admin URL of any process: its page then talks to a made-up cluster
          page.js servers JSON    with the `admin` URL of a proxy in front of 40 servers, of which one is `down`, and
                                  one is `failing` and answers with errors only
          page.js redis JSON      with the `admin` URL of a proxy in front of Redis servers, of which one is `down`
          page.js pools JSON      with the `admin` URL of a proxy with the pools `chat` and `web`: `chat-2` is down, and
                                  the table `hotels` has `h1` on hold and `h2` in `web`
          page.js verdict JSON    with an `admin` URL, and the `words` that must stand at the top of its page

   The program prints a line for each check, and ends with 1 when one fails. Times are printed and never judged. */

const assert = require('node:assert/strict');
const { execFileSync } = require('node:child_process');
const axe = require('axe-core');
const { chromium } = require('playwright-core');
const { causeOf, idOf, makeCluster, poolsOf, startFakeListener } = require('./fake_listener.js');

/* Longest wait for anything. Slowness alone must not fail a test. */
const TIMEOUT = 120000;
/* A button in the dialogue ignores clicks for a moment after it has appeared. */
const NEW_BUTTON_MS = 500;

const say = (text) => process.stdout.write(text + '\n');
const title = (page, pattern) => page.waitForFunction(
  (source) => new RegExp(source).test(document.querySelector('#say').textContent), pattern.source);

/* Opens the page. `faults` collects what must never happen: errors in the console, and requests to elsewhere. */
async function open(browser, url, options = {}) {
  const context = await browser.newContext({ viewport: { width: 1440, height: 900 }, ...options });
  context.setDefaultTimeout(TIMEOUT);
  const page = await context.newPage(), faults = [];
  page.on('pageerror', (error) => faults.push(`error: ${error.stack}`));
  page.on('console', (message) => {
    // Chromium itself reports answers that are errors, and answers that are missing.
    const isOfNetwork = message.text().startsWith('Failed to load resource');
    if (message.type() === 'error' && !isOfNetwork) faults.push(`console: ${message.text()}`);
  });
  page.on('request', (request) => {
    if (!request.url().startsWith(url) && !request.url().startsWith('data:')) faults.push(`request: ${request.url()}`);
  });
  await page.goto(url);
  return { page, faults };
}

/* Asks axe for faults in the page as it is, in light and dark. */
async function checkAccess(page, scene) {
  for (const colorScheme of ['light', 'dark']) {
    await page.emulateMedia({ colorScheme, reducedMotion: 'reduce' });
    await page.evaluate(axe.source);
    const { violations } = await page.evaluate(() => globalThis.axe.run(document, { resultTypes: ['violations'] }));
    const found = violations.map(({ id, impact, nodes }) => `${impact} ${id}: ${nodes[0].html} (of ${nodes.length})`);
    assert.deepEqual(found, [], `${scene}, ${colorScheme}`);
  }
  say(`ok: axe finds nothing in ${scene}, light and dark`);
}

async function checkPhone(page, scene) {
  const before = page.viewportSize();
  await page.setViewportSize({ width: 390, height: 844 });
  await page.waitForTimeout(300);
  const wide = await page.evaluate(() => {
    const { scrollWidth, clientWidth } = document.scrollingElement;
    if (scrollWidth <= clientWidth) return [];
    const elements = [...document.querySelectorAll('body *')];
    return elements.filter((element) => element.getBoundingClientRect().right > clientWidth + 1)
      .slice(0, 5).map((element) => element.outerHTML.slice(0, 120));
  });
  assert.deepEqual(wide, [], `${scene} scrolls sideways at 390 px`);
  await page.setViewportSize(before);
  say(`ok: ${scene} fits a phone`);
}

/* Presses Tab until the element with the focus matches. */
async function tabTo(page, selector) {
  for (let i = 0; i < 100; i++) {
    if (await page.evaluate((s) => document.activeElement.matches(s), selector)) return;
    await page.keyboard.press('Tab');
  }
  assert.fail(`100 times Tab, and the focus was never on ${selector}`);
}

/* A real cluster: a key, a drain by keyboard, a crash, and the end of the process that serves the page. */
async function useCluster(browser, { admin, proxy, nodes }) {
  const { page, faults } = await open(browser, admin + '/');
  const phaseOf = async (id) => {
    const map = await (await fetch(admin + '/v1/map')).json();
    return map.nodes.find((node) => node.id === id)?.phase;
  };
  await title(page, /^All is well/);
  await checkAccess(page, 'a healthy cluster');
  await checkPhone(page, 'a healthy cluster');

  const key = '<img src=x onerror="document.title=1">';
  await page.fill('#q', key);
  await page.click('#ask button');
  await page.waitForSelector('#answer ol');
  assert.equal(await page.textContent('#answer code'), key);
  assert.equal(await page.locator('img').count(), 0);
  say('ok: a key with markup is shown as typed');

  const answerTo = async (text) => {
    await page.fill('#q', text);
    await page.click('#ask button');
    await page.waitForSelector(`#answer code:text-is("${text}")`);
    return page.textContent('#answer ol');
  };
  assert.equal(await answerTo('http://shop.example/kv/ann%40x?a=1'), await answerTo('ann@x'));
  say('ok: a URL is explained by the key that its route finds');
  let keyOfN4 = 0;
  while (!(await answerTo('k' + keyOfN4)).startsWith('n4')) keyOfN4++;

  const link = page.locator('#rows button.link').first();
  // On a busy machine, a node may look down for a moment. The rows then change places, and the click misses.
  for (let i = 0; i < 10 && !await page.locator('dialog[open]').count(); i++) {
    await link.hover();
    await page.mouse.down();
    await page.waitForTimeout(2500);
    await page.mouse.up();
    await page.waitForTimeout(NEW_BUTTON_MS);
  }
  await page.waitForSelector('dialog[open]');
  await page.keyboard.press('Escape');
  say('ok: a click that spans updates counts');

  const order = (name) => fetch(`${admin}/v1/${name}`, { method: 'POST', headers: { 'ringway-admin': '1' } });
  assert.ok((await order('pause')).ok);
  await page.evaluate(() => document.activeElement.blur());
  await tabTo(page, '#find');
  await page.keyboard.type('n4');
  await tabTo(page, '[aria-label^="Take out n4"]');
  await page.keyboard.press('Enter');
  await tabTo(page, '[data-do=preview]');
  await page.waitForTimeout(NEW_BUTTON_MS);
  await page.keyboard.press('Enter');
  await page.waitForSelector('[data-do=commit]');
  await page.keyboard.press('Enter');
  await page.waitForTimeout(NEW_BUTTON_MS);
  await page.keyboard.press('Enter');
  assert.equal(await phaseOf('n4'), 'active', 'a second Enter orders nothing');
  await checkAccess(page, 'a plan');
  await checkPhone(page, 'a plan');
  await tabTo(page, '[data-do=commit]');
  await page.keyboard.press('Enter');
  await page.waitForSelector('text=Ordered.');
  await page.keyboard.press('Escape');
  assert.equal(await phaseOf('n4'), 'leaving');
  await page.fill('#find', '');
  await page.waitForSelector('#why >> text=n4 is being drained');
  assert.doesNotMatch(await page.innerText('#verdict'), /is drained|switch it off/);
  say('ok: a node that still has its partitions is not called drained');
  assert.ok((await order('resume')).ok);
  await page.waitForSelector('#rows tr[data-k=n4] >> text=drained');
  await title(page, /^All is well/);
  await page.waitForSelector('#why >> text=n4 is drained, and has no copies left. You may switch it off.');
  say('ok: n4 was found, planned and drained by keyboard alone');
  await page.waitForFunction(() => !document.querySelector('#answer ol').textContent.includes('n4'));
  say('ok: the explanation of a key follows the drain of its primary');

  process.kill(nodes.n2, 'SIGKILL');
  await title(page, /^n2 is down\. Everything is served\./);
  await page.waitForSelector('#events >> text=/got a new primary/');
  await page.waitForSelector('#events >> text=n2 is dead');
  await checkAccess(page, 'a cluster with a node down');
  say('ok: a crash and its takeover are told');

  // Stopped processes are silent, as members behind a broken network are.
  const others = [nodes.n1, nodes.n3];
  others.forEach((id) => process.kill(id, 'SIGSTOP'));
  const silent = Date.now();
  await title(page, /is cut off\.$/);
  say(`ok: a proxy that hears no other member is cut off, which the page tells after ${Date.now() - silent} ms`);
  others.forEach((id) => process.kill(id, 'SIGCONT'));
  await title(page, /^n2 is down\. Everything is served\./);

  process.kill(proxy, 'SIGKILL');
  const stopped = Date.now();
  await page.waitForSelector('#live >> text=/Last response/');
  const late = Date.now() - stopped;
  await title(page, /^No response for/);
  say(`ok: the end of the process: the header tells it after ${late} ms, the verdict after ${Date.now() - stopped} ms`);
  assert.ok(await page.locator('#why a[href^="http://127.0.0.1:"]').count() > 0, 'links to other members');
  await checkAccess(page, 'old data');
  assert.deepEqual(faults, []);
}

/* A proxy in front of Redis servers: its page promises no server that stands in for another one. */
async function useRedis(browser, { admin, down }) {
  const { page, faults } = await open(browser, admin + '/');
  await title(page, new RegExp(`^${down} refuses connections`));
  await page.waitForSelector(`#rows tr[data-k=${down}] >> text=Down`);
  const text = await page.innerText('body');
  assert.match(text, /Commands/);
  await page.waitForSelector('#rows tr[data-k=r1] >> text=/iB\\s*of 64.0 MiB$/');
  await page.waitForSelector('#rows tr[data-k=r3] >> text=/^[\\d.]+ [KM]iB$/');
  assert.doesNotMatch(text, /other backends get|take it out of the list|partition|No request fails/i);
  await page.fill('#q', '/a:1');
  await page.click('#ask button');
  await page.waitForSelector('#answer >> text=/the only server that has this key/');
  await page.click(`#rows tr:not([data-k=${down}]) button.link`);
  await page.waitForSelector('dialog[open] >> text=No other server has its keys');
  assert.deepEqual(faults, []);
  say('ok: the page speaks of commands, and of keys that only one server has');
}

/* A proxy in front of ordinary servers: its page uses their readers' words. */
async function useServers(browser, { admin, down, failing }) {
  const { page, faults } = await open(browser, admin + '/');
  await page.waitForSelector(`#why >> text=${failing} responds with errors`);
  await page.waitForSelector(`#rows tr[data-k=${down}] >> text=Down`);
  const text = await page.innerText('body');
  assert.deepEqual(text.match(/.*(partition|copies|copy|primary|\bnodes?\b).*/gi), null);
  const rows = await page.locator('#rows tr').evaluateAll((all) => all.map((row) => row.dataset.k));
  assert.deepEqual(rows.slice(0, 2), [failing, down], 'servers that fail come first');
  assert.match(await page.innerText(`#rows tr[data-k=${failing}]`), /127\.0\.0\.1:\d+.*\(100 %\)/s);
  await page.waitForSelector(`#events >> text=${down} fails its health checks`);
  await page.waitForSelector('#routes >> text=/\\d+ \\(.*%\\) of .* requests failed/');
  await page.waitForSelector('#response-list li[data-k="5xx"]');
  say('ok: addresses, failures and routes are shown, and rare events stay visible');

  await page.fill('#q', '/users/u7/cart');
  await page.click('#ask button');
  await page.waitForSelector('#answer >> text=/has the key u7, and goes to/');
  await checkAccess(page, 'ordinary servers');
  await checkPhone(page, 'ordinary servers');
  await page.click('#rows button.link');
  await page.waitForSelector('dialog[open] >> text=ringway plan --drain');
  assert.match(await page.innerText('dialog[open]'), /last health check at \d\d:\d\d:\d\d, in [\d.]+ ms/);
  await checkAccess(page, 'a server');
  assert.deepEqual(faults, []);
}

/* A proxy with several pools: the page of the process, and that of one pool. */
async function usePools(browser, { admin }) {
  const { page, faults } = await open(browser, admin + '/');
  const rows = () => page.locator('#pool-rows tr').evaluateAll((all) => all.map((row) => row.dataset.k));
  await title(page, /^Pool chat: chat-2 refuses connections\./);
  await page.waitForSelector('#why b:has-text("Write a pool in place of") code:text-is("hold")');
  await page.waitForSelector('#pool-rows tr[data-k="chat/chat-2"] >> text=Down');
  assert.deepEqual((await rows()).slice(0, 2), ['chat', 'chat/chat-2'], 'pools and servers in trouble come first');
  await page.waitForSelector('#tables >> text=1 on hold');
  await page.waitForSelector('#routes >> text=table hotels');
  await page.waitForSelector('#events >> text=chat-2 fails its health checks');
  await page.fill('#pool-find', 'down');
  assert.deepEqual(await rows(), ['chat', 'chat/chat-2']);
  await page.fill('#pool-find', '');
  say('ok: findings, pools, servers, routes, tables and events are on one page');

  const explain = async (text, answer) => {
    await page.fill('#q', text);
    await page.click('#ask button');
    await page.waitForFunction((words) => document.querySelector('#answer').textContent.includes(words), answer);
  };
  await explain('<img src=x>', '<img src=x> goes to');
  await explain('/live/a?class=7', 'to the pool chat, has the key 7, and goes to chat-');
  await explain('h2', '→ web → web-1');
  await checkAccess(page, 'several pools');
  await checkPhone(page, 'several pools');

  await page.fill('#pool-find', 'down');
  await page.click('#pool-rows a:text-is("chat-2")');
  await page.waitForSelector('dialog[open] >> text=chat-2: down');
  await page.goBack();
  await page.waitForFunction(() => document.querySelector('#pool-rows').children.length > 0);
  const isSearched = await page.inputValue('#pool-find') !== '';
  const hasRows = (count) => document.querySelector('#pool-rows').children.length === count;
  await page.waitForFunction(hasRows, isSearched ? 2 : 6);
  say('ok: a backend links to its dialogue, and the table agrees with the search box on the way back');

  await page.click('#pool-rows a:text-is("chat")');
  await title(page, /^chat-2 refuses connections\./);
  assert.match(await page.innerText('header'), /Pool chat/);
  await checkAccess(page, 'a pool');
  await page.click('header >> text=All pools');
  await title(page, /^Pool chat: /);
  assert.deepEqual(faults, []);
  say('ok: the page of a pool names the pool, and links back');
}

/* Waits until the top of the page names a fault, and prints what it says. */
async function readVerdict(browser, { admin, words }) {
  const { page, faults } = await open(browser, admin + '/');
  const contains = (wanted) => {
    const text = document.querySelector('#verdict').innerText;
    return wanted.every((word) => text.includes(word.replaceAll('`', ''))) && text;
  };
  try {
    const text = await (await page.waitForFunction(contains, words)).jsonValue();
    say(text.replace(/\s+/g, ' '));
  } catch (error) {
    assert.fail(`no ${words.join(', ')} in: ${await page.innerText('#verdict')}; ${error.message}`);
  }
  assert.deepEqual(faults, []);
}

/* What no real cluster does on demand. */
async function useListener(browser, url) {
  const answer = await fetch(url + '/');
  const names = ['content-type', 'content-security-policy', 'cache-control'];
  const headers = Object.fromEntries(names.map((name) => [name, answer.headers.get(name)]));
  const document = { html: await answer.text(), headers };
  await largeCluster(browser, document);
  await morePartitionsThanPixels(browser, document);
  await longNumbers(browser, document);
  await manyPools(browser, document);
  await unusualAnswers(browser, document);
}

async function manyPools(browser, document) {
  const listener = await startFakeListener(document, makeCluster({ nodes: 6, partitions: 256 })), view = poolsOf(300);
  listener.answers['/v1/pools'] = () => [200, view];
  const { page, faults } = await open(browser, listener.url);
  await title(page, /^All is well/);
  assert.match(await page.innerText('#why'), /600 backends respond, and nothing fails/);
  assert.equal(await page.locator('.late, header a').count(), 0, 'the header is calm, and lists no pools');
  await page.fill('#pool-find', 'b299');
  assert.match(await page.innerText('#pool-rows'), /^pool-299.*b299/s);
  await page.fill('#pool-find', '');

  for (const [column, words] of [['refused', /^25 % .* were refused/], ['abandoned', /^20 % .* were abandoned/]]) {
    view.history[column].fill(300);
    view.minute[column] = view.minute.requests / 4;
    await title(page, words);
    assert.doesNotMatch(await page.innerText('#verdict'), /is well|nothing fails/);
    view.history[column].fill(0);
    view.minute[column] = 0;
  }
  // All requests of the last 6 s have failed.
  const { rows } = view.history, calm = rows[0];
  rows.fill([3000, 3000, 3, 0], -6);
  Object.assign(view.minute, { errors: 18000, classes: [0, 160000, 0, 2000, 18000] });
  await title(page, /^10 % of all requests failed in the last minute\.$/);
  assert.deepEqual((await page.innerText('#facts')).match(/[\d.]+ %/g), ['10 %', '0 %', '0 %']);
  assert.match(await page.innerText('#response-list'), /^2xx.*160,000\s+4xx.*2,000\s+5xx.*18,000$/s);
  say('ok: the headline and the numbers give one failing share, and responses are shown by class');
  rows.fill(calm);
  view.minute.errors = 0;
  view.pools[250].level = 'warning';
  view.findings = [{ code: 'slow', level: 'warning', pool: 'pool-250', node: 'a250', title: 'a250 is slow',
    fault: 'a250 answers <b>late</b>', next: 'look at its disk' }];
  view.causes = view.findings.map(causeOf);
  await title(page, /^Pool pool-250: a250 is slow\.$/);
  assert.match(await page.innerText('#why'), /^a250 answers <b>late<\/b>\. Look at its disk\./);
  assert.equal(await page.getAttribute('#pool-rows tr', 'data-k'), 'pool-250');
  await checkPhone(page, '300 pools');
  assert.deepEqual(faults, []);
  say('ok: of 300 pools, the one with a warning comes first, and lost requests are never called well');
  listener.stop();
}

async function largeCluster(browser, document) {
  const listener = await startFakeListener(document, makeCluster({ nodes: 1000, partitions: 65536 }));
  const { page, faults } = await open(browser, listener.url);
  await title(page, /is down\. Everything is served/);
  const times = { update: [], map: [] };
  for (let i = 0; i < 15; i++) {
    await page.waitForTimeout(1000);
    for (const name in times) {
      times[name].push(await page.evaluate((n) => performance.getEntriesByName(n).at(-1)?.duration, name));
    }
  }
  const middle = (values) => values.sort((a, b) => a - b)[values.length >> 1].toFixed(1);
  const [paint, update] = [times.map, times.update].map(middle);
  say(`1,000 nodes, 65,536 partitions: ${paint} ms to paint the map, ${update} ms for a whole update (medians)`);
  await checkAccess(page, 'a large cluster');
  await checkPhone(page, 'a large cluster');
  assert.deepEqual(faults, []);
  listener.stop();
}

/* The rings of other proxies have up to a million partitions. */
async function morePartitionsThanPixels(browser, document) {
  const listener = await startFakeListener(document, makeCluster({ nodes: 6, partitions: 1 << 20 }));
  const { page, faults } = await open(browser, listener.url);
  await page.waitForFunction(() => /^All copies: [1-9]/.test(document.querySelector('#t0').textContent));
  const painted = await page.evaluate(() => {
    const canvas = document.querySelector('#map'), { width, height } = canvas;
    const { data } = canvas.getContext('2d').getImageData(0, 0, width, height);
    const calm = getComputedStyle(document.querySelector('#k0')).backgroundColor.match(/\d+/g).map(Number);
    let count = 0;
    for (let i = 0; i < data.length; i += 4) if (calm.every((value, k) => data[i + k] === value)) count++;
    return count / (width * height);
  });
  assert.ok(painted > 0.05, `cells cover ${painted} of the map`);
  assert.deepEqual(faults, []);
  say('ok: a map of more partitions than pixels is painted');
  listener.stop();
}

async function longNumbers(browser, document) {
  const listener = await startFakeListener(document, makeCluster({ nodes: 6, partitions: 4096 }));
  const usual = await (await fetch(listener.url + 'v1/overview')).json();
  const long = { per_second: 1234567, primaries: 1048576, owned: 3145728, zone: 'eu-central-1a' };
  const nodes = usual.nodes.map((node) => ({ ...node, ...long }));
  listener.answers['/v1/overview'] = () => [200, { ...usual, nodes }];
  const { page, faults } = await open(browser, listener.url);
  await page.waitForSelector('#rows >> text=1,234,567');
  for (const width of [1440, 1200]) {
    await page.setViewportSize({ width, height: 900 });
    const [table, column] = await page.evaluate(() => {
      const { scrollWidth, parentNode } = document.querySelector('#nodes table');
      return [scrollWidth, parentNode.clientWidth];
    });
    assert.ok(table <= column, `a table of ${table} px in a column of ${column} px`);
  }
  assert.deepEqual(faults, []);
  say('ok: numbers with seven digits stay in their column');
  listener.stop();
}

async function unusualAnswers(browser, document) {
  const cluster = makeCluster({ nodes: 6, partitions: 256 });
  const listener = await startFakeListener(document, cluster), { answers, asked } = listener;
  let token = '';
  answers['/v1/overview'] = ({ request: { headers } }) => {
    if (token && headers.authorization === 'Bearer ' + token) return null;
    return [401, { reason: headers.authorization ? 'wrong_token' : 'no_token', detail: 'a token is needed' }];
  };
  const { page, faults } = await open(browser, listener.url);
  await title(page, /^Please sign in/);
  await checkAccess(page, 'a login');
  token = 'secret';
  for (const wrong of ['“secret”', 'wrong']) {
    await page.fill('#token', wrong);
    await page.keyboard.press('Enter');
    await title(page, /^This is not the right token/);
    await page.waitForTimeout(NEW_BUTTON_MS);
  }
  await page.fill('#token', 'secret');
  await page.keyboard.press('Enter');
  await title(page, /is down/);
  assert.ok(!page.url().includes('secret'));
  await page.reload();
  await title(page, /is down/);
  delete answers['/v1/overview'];
  say('ok: a token is asked for, outlasts a reload, and is kept out of the address');

  answers['/v1/pause'] = () => [409, { reason: 'refused', detail: 'no quorum for a pause' }];
  await page.click('#pause button');
  await page.waitForSelector('#flow >> text=No quorum for a pause.');
  await page.waitForTimeout(2500);
  assert.match(await page.innerText('#flow'), /No quorum for a pause/);
  assert.ok(await page.evaluate(() => document.activeElement.matches('#pause button')));
  say('ok: the error of an order stays, and so does the focus');

  const row = `#rows tr[data-k="${idOf(0)}"] button.link`;
  const receiver = { id: idOf(1), copies_gained: 12, copies_before: 5, copies_after: 17, peak_bytes: 4096 };
  const usualPlan = { moved: 12, bytes: 4096, duration_seconds: 3, notes: [], assumption: 'none', nodes: [receiver] };
  const plan = (digest, more) => [200, { ...usualPlan, digest, ...more }];
  answers['/v1/plans'] = () => plan('aa');
  answers['/v1/plans/aa/commit'] = () => {
    answers['/v1/plans'] = () => plan('bb');
    return [409, { reason: 'outdated_plan', detail: 'the cluster has changed', next: 'preview it again' }];
  };
  const press = async (selector) => { await page.waitForTimeout(NEW_BUTTON_MS); await page.click(selector); };
  await press(row);
  await press('[data-do=preview]');
  await press('[data-do=commit]');
  await page.waitForSelector('text=ringway commit bb');
  await page.waitForTimeout(1500);
  assert.ok(!asked.some(({ path }) => path.endsWith('/bb/commit')), 'the new plan waits for its own click');
  const refusal = { reason: 'too_few_nodes', detail: 'three nodes must stay', next: 'start another one' };
  answers['/v1/plans/bb/commit'] = () => [409, refusal];
  await press('[data-do=commit]');
  await page.waitForSelector('text=Three nodes must stay.');
  await page.waitForSelector('text=Start another one.');
  await press('#node [data-do=close]');
  for (const { method, headers } of asked.filter(({ path }) => path.endsWith('/commit'))) {
    assert.deepEqual([method, headers['ringway-admin']], ['POST', '1']);
  }
  answers['/v1/plans'] = () => plan('cc', { blocked_by: [{ node: idOf(2), copies: 9 }] });
  await press(row);
  await press('[data-do=preview]');
  await page.waitForSelector(`text=${idOf(2)} is down, and would have to take 9 copies.`);
  await page.waitForSelector(`text=not before ${idOf(2)} is back`);
  assert.ok(await page.isDisabled('[data-do=commit]'));
  await press('#node [data-do=close]');
  say('ok: a plan is committed only as it was shown, and refusals are quoted');

  cluster.life++;
  await page.waitForSelector('#events >> text=proxy-17 has restarted');
  say('ok: a restart is told');

  const usual = await (await fetch(listener.url + 'v1/overview')).json();
  answers['/v1/overview'] = () => [200, { ...usual, map_age_seconds: 42 }];
  await page.waitForTimeout(2500);
  await title(page, /is down/);
  assert.ok(!await page.isDisabled('#pause button'), 'members compare their maps seldom');
  answers['/v1/overview'] = () => [200, { ...usual, isolated_seconds: 6 }];
  await title(page, /^proxy-17 is cut off/);
  assert.ok(await page.isDisabled('#pause button'));
  answers['/v1/overview'] = () => [200, { ...usual, nodes: [], ready: false, reason: 'waiting for n3' }];
  await title(page, /^proxy-17 is not ready/);
  answers['/v1/overview'] = () => [503, { reason: 'starting', detail: 'this process is still starting' }];
  await title(page, /^The process is starting/);
  answers['/v1/overview'] = () => [403, {}];
  await title(page, /^You may not see this/);
  const count = asked.length;
  await page.waitForTimeout(2500);
  assert.equal(asked.length, count, 'the page has stopped asking');
  delete answers['/v1/overview'];
  await page.click('text=Try again');
  await title(page, /is down/);
  say('ok: unusual answers are told, and the page recovers');
  assert.deepEqual(faults, []);
  listener.stop();
}

async function main([scene, argument]) {
  const executablePath = execFileSync('sh', ['-c', 'command -v chromium'], { encoding: 'utf8' }).trim();
  const args = ['--disable-background-networking', '--disable-component-update', '--disable-quic', '--disable-sync'];
  const browser = await chromium.launch({ executablePath, args });
  try {
    if (scene === 'cluster') await useCluster(browser, JSON.parse(argument));
    else if (scene === 'servers') await useServers(browser, JSON.parse(argument));
    else if (scene === 'redis') await useRedis(browser, JSON.parse(argument));
    else if (scene === 'pools') await usePools(browser, JSON.parse(argument));
    else if (scene === 'verdict') await readVerdict(browser, JSON.parse(argument));
    else await useListener(browser, argument);
  } finally {
    await browser.close();
  }
}

main(process.argv.slice(2)).catch((error) => {
  say(`FAILED: ${error.stack}`);
  // An open listener would keep the process running.
  process.exit(1);
});
