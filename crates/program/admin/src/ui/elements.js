'use strict';
/* Makes elements, updates them in place, and writes numbers. Text goes in as text: nothing on this page parses HTML.
   There are no inline handlers and no style attributes, because the page's policy refuses them. */

const $ = (id) => document.getElementById(id);

/* Sets properties, or attributes where there is no such property, and appends the children that are not null. */
function fill(element, props, children) {
  for (const [name, value] of Object.entries(props)) {
    if (name in element && !(element instanceof SVGElement)) element[name] = value;
    else element.setAttribute(name, value);
  }
  element.append(...children.filter((child) => child != null));
  return element;
}
const el = (tag, props = {}, ...children) => fill(document.createElement(tag), props, children);
const svg = (tag, props = {}, ...children) =>
  fill(document.createElementNS('http://www.w3.org/2000/svg', tag), props, children);

const icon = (level) => svg('svg', { class: 'i ' + level, 'aria-hidden': 'true' }, svg('use', { href: '#i-' + level }));
/* The listener puts commands and settings between backticks. */
const withCode = (text) => text.split(/`([^`]+)`/).map((part, i) => (i % 2 ? el('code', {}, part) : part));
const bold = (text) => el('b', { textContent: text });
const end = (...text) => el('span', { className: 'end soft' }, ...text);
const cell = (content, kind = '') => el('td', { className: kind }, content);
const point = (level, ...text) => el('li', {}, icon(level), el('span', {}, ...text));
/* A click on this button calls `ACTIONS[action](argument)` (main.js). */
const button = (text, action, argument = '', props = {}) =>
  el('button', { type: 'button', textContent: text, 'data-do': action, 'data-arg': argument, ...props });

function bar(name, part) {
  const inner = el('i');
  inner.style.width = 100 * part + '%';
  const now = Math.round(100 * part);
  return el('span', { className: 'bar', role: 'progressbar', 'aria-label': name, 'aria-valuenow': now }, inner);
}

const say = (element, text) => { if (element.textContent !== text) element.textContent = text; };

/* Makes the element `now` like `next`, in place: focus, selection and half-done clicks survive an update. Elements with
   different `data-k` are never turned into each other. */
function morph(now, next) {
  if (now.nodeName !== next.nodeName || now.dataset?.k !== next.dataset?.k) return now.replaceWith(next);
  if (now.nodeType === Node.TEXT_NODE) { if (now.data !== next.data) now.data = next.data; return; }
  for (const { name, value } of [...next.attributes]) {
    if (now.getAttribute(name) === value) continue;
    if (name === 'style') now.style.cssText = value;
    else now.setAttribute(name, value);
  }
  for (const { name } of [...now.attributes]) if (!next.hasAttribute(name)) now.removeAttribute(name);
  const children = [...next.childNodes];
  children.forEach((child, i) => (now.childNodes[i] ? morph(now.childNodes[i], child) : now.append(child)));
  while (now.childNodes.length > children.length) now.lastChild.remove();
}
/* Shows exactly these children in the element with this id. */
const show = (id, ...children) => morph($(id), fill($(id).cloneNode(false), {}, children));

const sumOf = (list, value) => list.reduce((sum, item) => sum + value(item), 0);

/* The following functions write numbers. Measured values are rounded to the digits that mean something. */
const num = (n) => n.toLocaleString('en');
const many = (n, one, more = one + 's') => `${num(n)} ${n === 1 ? one : more}`;
const copies = (n) => many(n, 'copy', 'copies');
const percent = (part) => (part > 0 && part < 0.001 ? 'below 0.1' : +(100 * part).toFixed(part < 0.1 ? 1 : 0)) + ' %';
function millis(v) {
  return v == null ? '–' : v >= 1000 ? +(v / 1000).toFixed(1) + ' s' : +v.toPrecision(v < 10 ? 2 : 3) + ' ms';
}
const perSecond = (v) => (v == null ? '–' : num(+v.toFixed(v < 10 ? 1 : 0)));
/* Requests a second to a node or a pool. */
const rate = (node) => perSecond(node.per_second);
function size(bytes) {
  let unit = 0;
  for (; bytes >= 1024 && unit < 5; unit++) bytes /= 1024;
  return bytes.toFixed(unit && bytes < 100 ? 1 : 0) + ' ' + ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'][unit];
}
function lasts(seconds) {
  if (!(seconds < 1e8)) return 'not known yet';
  if (seconds < 8) return 'a few seconds';
  if (seconds < 100) return `about ${Math.round(seconds / 5) * 5} s`;
  if (seconds < 5400) return `about ${Math.round(seconds / 60)} min`;
  return seconds < 172800 ? `about ${Math.round(seconds / 3600)} h` : `about ${Math.round(seconds / 86400)} days`;
}
/* The time of day, and the date unless it is within 18 hours of `now`. */
function clock(at, now = Date.now()) {
  const date = new Date(at), time = date.toLocaleTimeString('en-GB');
  if (Math.abs(now - at) < 18 * 3600e3) return time;
  return date.toLocaleDateString('en-GB', { day: 'numeric', month: 'short' }) + ' ' + time.slice(0, 5);
}
/* The listener's texts begin in lower case. Only a plain word gets a capital: `names` and settings keep their case. */
function capital(text, names = []) {
  const first = text.split(/[\s:,]/, 1)[0];
  return names.includes(first) || /[^a-z]/.test(first) ? text : text.charAt(0).toUpperCase() + text.slice(1);
}
const sentence = (text, names) => (text ? capital(text, names).replace(/[^.!?…]$/, '$&.') : '');
