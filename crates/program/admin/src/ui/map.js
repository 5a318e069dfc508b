'use strict';
/* The map: a box for each node, and in it a cell for each partition that the node leads. Cells of one state lie
   together, so boxes can be compared like stacked bars. All cells of one state in a box are painted by a few calls, so
   the cost grows with the number of nodes and not of partitions. If there are more partitions than pixels, a cell
   stands for several partitions of the same state. */

/* The places of the boxes in device pixels, the node under the pointer or the arrow keys, the partition to circle, and
   what the colours show: `state`, `per_second` or `p90_ms`. */
const map = { at: null, columns: 1, w: 0, h: 0, label: 0, scale: 1, pointed: -1, partition: -1, tint: 'state' };
const FEW_NODES = 40;
const colourOf = (id) => getComputedStyle($(id)).backgroundColor;

/* The layout of the boxes with the largest cells, if each box must hold `cells` cells. Of equally good layouts, the one
   with the fewest rows of boxes. */
function fit(W, H, boxes, cells, gap, label) {
  let best = { cell: 0 };
  for (let columns = boxes; columns; columns--) {
    const w = (((W + gap) / columns) | 0) - gap, h = (((H + gap) / Math.ceil(boxes / columns)) | 0) - gap - label;
    let cell = w > 0 && h > 0 ? Math.sqrt((w * h) / cells) | 0 : 0;
    while (cell && ((w / cell) | 0) * ((h / cell) | 0) < cells) cell--;
    if (cell > best.cell) best = { cell, columns, w, h, perRow: (w / cell) | 0 };
  }
  return best;
}

/* `fit` for boxes of `most` partitions, with the fewest partitions per cell (`each`) for which there is a layout. */
function fitPartitions(W, H, boxes, most, gap, label) {
  for (let each = 1; ; each *= 2) {
    // The cells of each of the four states are rounded up.
    const grid = fit(W, H, boxes, each === 1 ? most : Math.ceil(most / each) + 4, gap, label);
    if (grid.cell || each > most) return { ...grid, each };
  }
}

/* The paint of a state: a colour, and a shape as soon as a cell has room for one. */
function paintOf(context, cell, state) {
  if (cell < 4) return colourOf('k' + state);
  const tile = el('canvas', { width: cell, height: cell }), to = state === UNSERVED ? cell : cell - 1;
  const x = tile.getContext('2d');
  x.fillStyle = colourOf('k' + state);
  x.fillRect(0, 0, to, to);
  if (cell > 4) {
    x.globalCompositeOperation = 'destination-out';
    if (state === TO_MOVE) x.fillRect(to * 0.3, to * 0.3, to * 0.4, to * 0.4);
    if (state === SHORT) x.fillRect(0, 0, to / 2, to / 2);
  }
  return context.createPattern(tile, 'repeat');
}

/* Paints `count` cells of the current box, from the `from`th cell on, from the bottom up. */
function paintCells(context, { cell, perRow }, from, count, paint) {
  if (count) context.fillStyle = paint;
  while (count > 0) {
    const row = (from / perRow) | 0, column = from % perRow, rows = column ? 0 : (count / perRow) | 0;
    const painted = rows ? rows * perRow : Math.min(perRow - column, count), high = rows || 1;
    context.fillRect(column * cell, -(row + high) * cell, (rows ? perRow : painted) * cell, high * cell);
    from += painted;
    count -= painted;
  }
}

function drawMap(S) {
  const canvas = $('map'), { nodes, partitions } = S, isFew = nodes.length <= FEW_NODES, width = canvas.clientWidth;
  if (!width || !nodes.length) return;
  const scale = Math.min(3, devicePixelRatio || 1), even = partitions / nodes.length;
  const led = nodes.map((_, i) => S.cells.subarray(i * 4, i * 4 + 4).reduce((a, b) => a + b));
  const most = led.reduce((a, b) => Math.max(a, b), Math.ceil((isFew ? 1.35 : 1.15) * even));
  const large = Math.min(width < 700 ? 460 : 760, Math.max(300, (5.6 * most * nodes.length) / width));
  const height = isFew ? 206 : large, W = Math.round(width * scale), H = Math.round(height * scale);
  canvas.style.height = height + 'px';
  if (canvas.width !== W || canvas.height !== H) Object.assign(canvas, { width: W, height: H });
  const gap = Math.round((isFew ? 10 : 2) * scale), label = isFew ? Math.round(20 * scale) : 0;
  const grid = fitPartitions(W, H, nodes.length, most, gap, label), { cell, columns, w, h, each } = grid;
  if (!cell) return;
  const at = (i) => [(i % columns) * (w + gap), ((i / columns) | 0) * (h + gap + label) + label];
  Object.assign(map, { at, columns, w, h, label, scale });

  const context = canvas.getContext('2d');
  context.setTransform(1, 0, 0, 1, 0, 0);
  context.clearRect(0, 0, W, H);
  const top = map.tint === 'state' ? 0 : 4 * S.usual[map.tint], [back, calm, heat] = ['kt', 'k0', 'kh'].map(colourOf);
  const paints = map.tint === 'state' ? [WELL, TO_MOVE, SHORT, UNSERVED].map((s) => paintOf(context, cell, s)) : null;
  nodes.forEach((node, i) => {
    const [x, y] = at(i);
    context.setTransform(1, 0, 0, 1, x, y + h);
    context.fillStyle = back;
    context.fillRect(0, -h, w, h);
    if (paints) {
      let from = 0;
      paints.forEach((paint, s) => {
        const count = Math.ceil(S.cells[i * 4 + s] / each);
        paintCells(context, grid, from, count, paint);
        from += count;
      });
      return;
    }
    const count = Math.ceil(led[i] / each);
    paintCells(context, grid, 0, count, calm);
    context.globalAlpha = top ? Math.min(1, Math.max(0, (node[map.tint] || 0) / top - 0.4) / 0.6) : 0;
    paintCells(context, grid, 0, count, heat);
    context.globalAlpha = 1;
  });
  context.setTransform(scale, 0, 0, scale, 0, 0); // From here on in CSS pixels.
  drawNames(context, S, isFew, width, Math.ceil(even / each / grid.perRow) * cell);
  if (map.partition >= 0) circlePartition(context, S, grid);
  describeMap(S, top);
}

/* The beginning that all these names have, up to a separator: `app-` of `app-01` and `app-02`. */
function sharedStart([first = '', ...others]) {
  const separators = [...first.matchAll(/[-_.]/g)].map(({ index }) => first.slice(0, index + 1)).reverse();
  return separators.find((start) => others.length && others.every((name) => name.startsWith(start))) || '';
}

/* The names of all nodes if they are few, else those of the nodes that need attention. */
function drawNames(context, S, isFew, width, evenHeight) {
  const [ink, paper] = ['ki', 'kp'].map(colourOf);
  context.font = `${isFew ? 13 : 12}px Helvetica, Arial, sans-serif`;
  const shared = sharedStart(S.nodes.map((node) => node.id)).length;
  const named = S.nodes.map((_, i) => i).filter((i) => isFew || !/fine|note/.test(S.nodes[i].level)).slice(0, 40);
  for (const i of named) {
    const node = S.nodes[i], [x, y, w, h] = [...map.at(i), map.w, map.h].map((pixels) => pixels / map.scale);
    const mark = { bad: ' ×', warn: ' !', busy: ' →' }[node.level];
    const full = node.id + (mark ? ' ' + node.word.toLowerCase() : '');
    const length = context.measureText(full).width;
    context.fillStyle = context.strokeStyle = ink;
    if (isFew) {
      // Above a narrow box, the end of the name is enough. Squeezed letters could not be read.
      const names = [full, node.id + (mark || ''), node.id.slice(shared) + (mark || ''), node.id.slice(shared)];
      context.fillText(names.find((name) => context.measureText(name).width <= w) || '', x, y - 6);
      for (const left of [x - 4, x + w]) context.fillRect(left, y + h - evenHeight / map.scale, 4, 1);
      continue;
    }
    const left = Math.min(x + w + 3, width - length - 6);
    context.lineWidth = 2;
    context.strokeRect(x - 1, y - 1, w + 2, h + 2);
    context.fillRect(left, y, length + 6, 17);
    context.fillStyle = paper;
    context.fillText(full, left + 3, y + 13);
  }
}

/* Circles the partition of the key that was asked about. */
function circlePartition(context, S, { cell, perRow, each }) {
  const p = map.partition, first = S.owners[p * S.width], state = S.state[p];
  if (first === undefined || first === NONE) return;
  let before = 0;
  for (let q = 0; q < p; q++) if (S.owners[q * S.width] === first && S.state[q] === state) before++;
  const calmer = S.cells.subarray(first * 4, first * 4 + state);
  const place = calmer.reduce((sum, count) => sum + Math.ceil(count / each), Math.floor(before / each));
  const [x, y] = map.at(first), row = (place / perRow) | 0;
  context.beginPath();
  context.lineWidth = 2;
  context.strokeStyle = colourOf('ki');
  context.arc((x + ((place % perRow) + 0.5) * cell) / map.scale, (y + map.h - (row + 0.5) * cell) / map.scale, 9, 0, 7);
  context.stroke();
}

/* The legend, and the map in words. */
function describeMap(S, top) {
  const names = S.isList ? SHARE_NAMES
    : S.isClaimed ? STATE_NAMES : ['All owners up', 'To move', 'An owner is down', 'Not served'];
  // People with ordinary servers do not know partitions.
  const amount = (count) => (S.isList ? percent(count / S.partitions) : num(count));
  names.forEach((name, state) => {
    say($('t' + state), `${name}: ${amount(S.count[state])}`);
    $('t' + state).parentNode.hidden = map.tint !== 'state' || !S.count[state];
  });
  $('fair').hidden = S.nodes.length > FEW_NODES || map.tint !== 'state';
  const active = S.nodes.filter((node) => node.phase === 'active').length || 1;
  say($('fair'), `– Even share: ${amount(Math.round(S.partitions / active))}`);
  $('scale').hidden = map.tint === 'state';
  const usual = S.usual[map.tint];
  say($('th'), !top ? `${S.asked} has sent no requests lately.` : map.tint === 'p90_ms'
    ? `Full colour: a p90 of ${millis(top)} or more. Usual: ${millis(usual)}`
    : `Full colour: ${num(Math.round(top))} requests a second or more. Usual: ${num(Math.round(usual))}`);
  const counts = names.map((name, state) => `${name.toLowerCase()} ${amount(S.count[state])}`).join(', ');
  const one = S.isList ? 'backend' : 'node', all = S.isList ? '' : `, ${num(S.partitions)} partitions`;
  const label = `${many(S.nodes.length, one)}${all}: ${counts}. Arrow keys go from ${one} to ${one}, Enter opens one.`;
  if ($('map').getAttribute('aria-label') !== label) $('map').setAttribute('aria-label', label);
}

/* The node at a place of the canvas; -1 if there is none. */
function nodeAt(event, S) {
  if (!map.at) return -1;
  return S.nodes.findIndex((_, i) => {
    const [x, y] = map.at(i), dx = event.offsetX * map.scale - x, dy = event.offsetY * map.scale - y;
    return dx >= 0 && dx < map.w && dy >= -map.label && dy < map.h;
  });
}

/* Describes the node under the pointer or the arrow keys. */
function describeNode(S, i) {
  const node = S.nodes[(map.pointed = i)];
  const share = !node ? '' : S.isList ? `${percent(node.primaries / S.partitions)} of the keys`
    : `primary of ${num(node.primaries)}`;
  say($('read'), node ? `${node.id}, ${S.isList ? node.data : node.zone}: ${node.word.toLowerCase()}, ${share}, `
    + `${rate(node)} requests/s, p90 ${millis(node.p90_ms)}` : '');
}
