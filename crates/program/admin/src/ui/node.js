'use strict';
/* The dialogue about one node: whether it may be stopped for a restart, and what a drain would do. It is drawn anew
   with every update, so its answers stay true while it is open. A drain needs two steps: a plan with its consequences,
   then the button that orders it. */

/* `stage`: `ask`, `waiting` (for an answer), `plan`, `refused` or `done`. */
const dialog = { id: '', stage: 'ask', plan: null, note: '', next: '', changedAt: 0 };
/* A button that has just appeared ignores clicks for this time: a double click or a second Enter was meant for the
   button that stood there before. */
const NEW_BUTTON_MS = 400;

function setDialog(changes) {
  Object.assign(dialog, changes, { changedAt: performance.now() });
  render();
  if (/plan|refused|done/.test(dialog.stage)) $('plan')?.focus();
}

function openNode(id) {
  setDialog({ id, stage: 'ask', plan: null, note: '', next: '' });
  if (!$('node').open) $('node').showModal();
  $('h-node')?.focus();
}

function drawNode(S, mayOrder) {
  if (!dialog.id) return;
  const { id } = dialog, node = S.nodes.find((n) => n.id === id);
  const title = (text) => el('h2', { id: 'h-node', tabIndex: -1, textContent: text });
  if (!node) {
    const row = el('div', { className: 'row' }, button('Close', 'close'));
    return show('node', title(id), el('p', {}, 'It is not in the cluster.'), row);
  }
  if (S.isList) {
    return show('node', title(`${id}: ${node.word.toLowerCase()}`), ...serverDialog(S, node),
      el('div', { className: 'row' }, button('Close', 'close')));
  }
  const mayDrain = S.isClaimed && node.up && node.phase === 'active';
  const text = `In zone ${node.zone || '–'}, primary of ${many(node.primaries, 'partition')}, `
    + `${copies(node.owned)} in all, ${rate(node)} requests/s from ${S.asked}`;
  show('node', title(mayDrain ? `Take ${id} out?` : `${id}: ${node.word.toLowerCase()}`),
    el('p', { className: 'soft' }, text),
    el('h3', {}, 'May I stop it for a few minutes?'),
    el('ul', {}, mayStop(S, node)),
    el('h3', {}, 'May I take it out for good?'),
    el('div', { id: 'plan', tabIndex: -1, 'data-k': dialog.plan ? 'plan' : dialog.stage }, ...forGood(S, node)),
    el('div', { className: 'row' }, ...buttonsOf(node, mayDrain, mayOrder)));
}

/* The buttons of the current stage. Beside a plan, “Close” stands where “Show what would move” was, so that a double
   click does not order the drain. */
function buttonsOf(node, mayDrain, mayOrder) {
  const { stage, plan } = dialog, close = button('Close', 'close', '', { 'data-k': 'close ' + stage });
  const main = (text, action, isAllowed) => button(text, action, node.id,
    { className: 'main', disabled: !isAllowed || !mayOrder || stage === 'waiting', 'data-k': text });
  if (stage === 'plan' || (stage === 'waiting' && plan)) {
    return [close, main(`Drain ${node.id} now`, 'commit', !plan.refusal && !plan.blocked_by?.length && mayDrain)];
  }
  if (stage === 'refused' || stage === 'done') return [close];
  if (mayDrain) return [main('Show what would move', 'preview', true), close];
  return node.phase === 'active' ? [close] : [main('Keep ' + node.id, 'keep', true), close];
}

/* Whether a node may be stopped for a restart. */
function mayStop(S, node) {
  const { critical, primaries, id } = node, yes = (text) => point('fine', bold('Yes. '), text);
  if (!node.takesPart) return yes('It owns nothing.');
  const back = S.isClaimed ? ' It catches up by itself.' : '';
  if (!node.up) return point('note', 'It does not respond. Start it again.' + back);
  if (critical) {
    const text = `${many(critical, 'partition has', 'partitions have')} too few other live copies, and would not be `
      + `served until ${id} is back.`;
    return point('bad', bold('Not now. '), text);
  }
  if (!S.isClaimed) return yes('Every partition on it has another live owner, which gets the requests meanwhile.');
  const other = S.findings.find(({ level, pool }) => level === 'problem' && !pool);
  if (other) return point('warn', bold('Better wait. '), `${other.title}. Stop a node only when all others are well.`);
  const minutes = lasts(S.replace_after_seconds).replace('about ', '');
  return yes(`Every partition on it has enough other live copies. Send ${id} a SIGTERM: it hands over the `
    + `${many(primaries, 'partition')} that it leads, then ends. `
    + (S.replace_after_seconds ? `Start it again within ${minutes}, and nothing is copied.` : ''));
}

/* The second half of the dialogue: what a drain would do, or what has become of it. */
function forGood(S, node) {
  const { id } = node, { stage, plan, note, next } = dialog;
  if (stage === 'done') return [el('ul', {}, point('fine', bold('Ordered. '), note))];
  if (stage === 'refused') return [el('ul', {}, point('bad', bold(note + ' '), next))];
  if (plan) return [note ? el('p', {}, bold(note)) : null, ...consequences(S, node, plan)];
  if (!S.isClaimed) {
    const text = 'This cluster has derived ownership: keys change their owner at once, and their data stays behind. ';
    return [el('p', {}, text, 'This command counts them: ', el('code', {}, 'ringway plan --drain ' + id))];
  }
  if (node.phase !== 'active') {
    if (!node.owned) return [el('p', {}, 'It owns nothing. If you keep it, it gets partitions when its process runs.')];
    const text = `It is leaving. ${progressOf(S, node)} If you keep it, it gets its copies back.`;
    return [el('p', {}, text), node.done == null ? null : bar(id + ' leaves', node.done)];
  }
  if (stage === 'waiting') return [el('p', {}, 'Asking the nodes how much data they have …')];
  if (node.up) return [el('p', {}, 'See first what would move. That changes nothing.')];
  const text = 'It cannot hand over anything while it is down. If it will not come back: ';
  return [el('p', {}, text, el('code', {}, 'ringway evict ' + id))];
}

/* A plan in words: what moves, who takes it, what clients feel, and the way back. */
function consequences(S, node, plan) {
  const { id, zone } = node, blocked = plan.blocked_by || [], points = [];
  const [most] = plan.nodes.filter((n) => n.copies_gained).sort((a, b) => b.copies_gained - a.copies_gained);
  if (plan.refusal) {
    const { detail, next } = plan.refusal;
    points.push(point('bad', bold(sentence(detail, [id]) + ' '), sentence(next, [id])));
  }
  for (const { node: down, copies: n } of blocked) {
    points.push(point('bad', bold(`${down} is down, and would have to take ${copies(n)}. `), 'Start it first.'));
  }
  const time = blocked.length ? `not before ${blocked.map((it) => it.node).join(' and ')} is back`
    : lasts(plan.duration_seconds);
  points.push(point('busy', bold(`${copies(plan.moved)}, ${size(plan.bytes)}, ${time}. `),
    'Requests for a partition that changes hands wait a moment. Only one with a body above 64 KiB may fail then.'));
  if (most?.copies_gained > plan.moved / 2 && !blocked.length) {
    const isAlone = zone && S.nodes.filter((n) => n.zone === zone && n.id !== id && n.takesPart).length === 1;
    const part = most.copies_gained === plan.moved ? 'all of it' : percent(most.copies_gained / plan.moved);
    const text = `from ${num(most.copies_before || 0)} to ${copies(most.copies_after || 0)}, up to `
      + `${size(most.peak_bytes)} on its disk.${isAlone ? ` It would be the only node left in zone ${zone}.` : ''}`;
    points.push(point('warn', bold(`${most.id} takes ${part}: `), text));
  }
  for (const text of plan.notes) points.push(point('note', sentence(text, S.nodes.map((n) => n.id))));
  if (!plan.refusal) {
    const stay = S.nodes.filter((n) => n.up && n.phase === 'active').length - 1;
    const way = `Until it has left, “Keep ${id}” takes this back. Then its process ends, and its disk stays as it is.`;
    points.push(point('fine', `${many(stay, 'live node stays', 'live nodes stay')}; ${S.cluster.replicas} are needed.`),
      point('note', way));
  }
  const text = `. If the cluster changes before you decide, you see the new plan first. Assumed: ${plan.assumption}.`;
  const command = el('code', {}, 'ringway commit ' + plan.digest);
  return [el('ul', {}, ...points), el('p', { className: 'soft' }, 'The same as a command: ', command, text)];
}

/* Shows what a drain would do. The plan changes nothing. */
async function preview(id, note = '') {
  setDialog({ stage: 'waiting' });
  try {
    const plan = await ask('v1/plans?moves=0', { body: { drain: [id] }, wait: PLAN_ANSWER_MS });
    if (dialog.id === id) setDialog({ stage: 'plan', plan, note });
  } catch (error) {
    refuse(id, error);
  }
}

/* Carries out exactly the plan that was shown. */
async function commit(id) {
  const { digest } = dialog.plan;
  setDialog({ stage: 'waiting' });
  try {
    await ask(`v1/plans/${digest}/commit`, { order: true, wait: PLAN_ANSWER_MS });
    const note = `${id} hands over its copies. Then its process ends.`;
    if (dialog.id === id) setDialog({ stage: 'done', plan: null, note });
  } catch (error) {
    if (error.reason === 'outdated_plan' && dialog.id === id) {
      return preview(id, 'Nothing was ordered, because the cluster has changed. This is the new plan:');
    }
    refuse(id, error);
  }
  poll(render);
}

async function keep(id) {
  setDialog({ stage: 'waiting' });
  try {
    await ask(`v1/members/${encodeURIComponent(id)}/activate`, { order: true });
    if (dialog.id === id) setDialog({ stage: 'done', note: `${id} stays, and gets its copies back.` });
  } catch (error) {
    refuse(id, error);
  }
  poll(render);
}

/* A refusal, in the listener's own words. After a lost answer, nobody knows whether the order has arrived. */
function refuse(id, error) {
  if (dialog.id !== id) return;
  const [note, next] = error instanceof Refusal ? [sentence(error.message, [id]), sentence(error.next, [id])]
    : ['There was no response.', 'Look at the state of the node before you try again.'];
  setDialog({ stage: 'refused', plan: null, note, next });
}
