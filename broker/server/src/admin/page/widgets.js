// Formatting and the building blocks of the views. A widget is an element with an `update` function.

const POLL_MS = 3000, TIMEOUT_MS = 8000, CHART_MS = 300000;
const UNKNOWN = '–', UNITS = ['B', 'kB', 'MB', 'GB', 'TB', 'PB'];
const byId = id => document.getElementById(id);

const known = format => value => value === null || value === undefined || Number.isNaN(value) ? UNKNOWN : format(value);
const decimal = (value, digits) => value.toLocaleString('en', { maximumFractionDigits: digits });
const unitOf = value => Math.min(UNITS.length - 1, Math.floor(Math.log10(Math.max(1, value)) / 3));
const number = known(value => decimal(value, 0));
const bytes = known(value => {
  const scaled = value / 1000 ** unitOf(value);
  return `${decimal(scaled, scaled < 100 ? 1 : 0)} ${UNITS[unitOf(value)]}`;
});
const speed = known(value => bytes(value) + '/s');
const duration = known(seconds => {
  const [size, unit] = [[86400, 'd'], [3600, 'h'], [60, 'min'], [1, 's'], [1e-3, 'ms']].find(([size]) => seconds >= size) ?? [1e-6, 'µs'];
  return `${decimal(seconds / size, 1)} ${unit}`;
});
const clock = time => new Date(time).toLocaleTimeString('en-GB');
// Commands read a time without a zone as UTC, so every local time names its offset.
function zone(time) {
  const minutes = -new Date(time).getTimezoneOffset();
  const digits = value => String(Math.floor(value)).padStart(2, '0');
  return `${minutes < 0 ? '-' : '+'}${digits(Math.abs(minutes) / 60)}:${digits(Math.abs(minutes) % 60)}`;
}

async function get(path, query = {}) {
  // A URL that is relative to the document would inherit a password, which `fetch` rejects.
  const url = new URL(path, location.origin + location.pathname);
  url.search = new URLSearchParams(query);
  const response = await fetch(url, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  const text = await response.text();
  if (!response.ok) throw new Error(`status ${response.status} ${text}`.trim());
  return path === 'metrics' ? text : JSON.parse(text);
}

// Strings become text nodes and are never parsed as HTML, because clients choose names.
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === 'function') element[name] = value;
    else if (value !== false) element.setAttribute(name, value);
  }
  element.append(...children.flat().filter(child => child !== false));
  return element;
}
const html = (name, attributes, ...children) => fill(document.createElement(name), attributes, children);
const svg = (name, attributes, ...children) =>
  fill(document.createElementNS(byId('svg').content.firstChild.namespaceURI, name), attributes, children);
const styled = (style, text) => html('span', { class: style }, text);
const badge = (style, text) => styled('badge ' + style, text);
const link = (view, query, text, style = false) => html('a', { href: `#${view}?${new URLSearchParams(query)}`, class: style }, text);

// Changes only the nodes that differ, so that an update keeps the focus and the selection.
function patch(parent, ...children) {
  const wanted = [...html('div', {}, ...children).childNodes];
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
  wanted.forEach((node, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(node);
    else if (!old.cloneNode().isEqualNode(node.cloneNode())) old.replaceWith(node);
    else if (!old.isEqualNode(node)) patch(old, ...node.childNodes);
  });
}

// Makes `element` a widget that shows the result of `render` in `body`.
function widget(element, body, render) {
  let latest = 0;
  element.update = async data => {
    const turn = ++latest;
    let content;
    try {
      content = await render(data);
    } catch (error) {
      content = styled('fault', 'This part could not be loaded: ' + error.message);
    }
    if (turn === latest) patch(body, content);
  };
  return element;
}

function group(style, ...parts) {
  const update = data => Promise.all(parts.map(part => part.update?.(data)));
  return html('div', { class: style, update }, parts);
}

function card(title, render, ...tools) {
  const body = html('div', { class: 'body' });
  const section = html('section', { 'aria-label': title }, html('div', { class: 'head' }, html('h2', {}, title), tools), body);
  return widget(section, body, data => render(data, body));
}

// `render` returns pairs of a label and a value, or nothing if the subject does not exist.
function tiles(render) {
  const box = html('div', { class: 'tiles' });
  const tile = ([label, value]) => html('div', {}, styled('soft', label), html('b', {}, value));
  return widget(box, box, async data => (await render(data))?.map(tile) ?? html('div', {}, 'It does not exist, or no node reports it.'));
}

const textColumn = (title, cell) => ({ title, cell, align: 'left' });
const column = (title, cell) => ({ title, cell, align: false });
// A text that may be long, and therefore wraps.
const words = (title, key) => textColumn(title, row => styled('name', row[key] ?? UNKNOWN));
// A field by which the broker can sort.
const field = (title, key, format) => ({ ...column(title, row => format(row[key], row)), key });

function table(columns, rows, empty, sorting) {
  if (!rows.length) return html('p', { class: 'soft' }, empty);
  const head = ({ title, key, align }) => sorting && key !== undefined
    ? html('th', { class: align, 'aria-sort': key !== '' && key === sorting.key && 'descending' }, html('button', { onclick: () => sorting.set(key) }, title))
    : html('th', { class: align }, title);
  const line = row => html('tr', {}, columns.map(it => html('td', { class: it.align }, it.cell(row))));
  return html('table', {}, html('thead', {}, html('tr', {}, columns.map(head))), html('tbody', {}, rows.map(line)));
}

// A list that the broker filters, sorts and pages.
function list(title, path, filter, columns, empty, searchLabel) {
  const query = { limit: 50, skip: 0, sort: '', internal_last: true, ...filter };
  const change = values => {
    Object.assign(query, { skip: 0 }, values);
    section.update();
  };
  const turn = (text, pages, isPossible) =>
    html('button', { disabled: !isPossible, onclick: () => change({ skip: Math.max(0, query.skip + pages * query.limit) }) }, text);
  const search = Boolean(searchLabel) && html('input',
    { type: 'search', placeholder: searchLabel, 'aria-label': searchLabel, oninput: () => change({ search: search.value }) });
  const section = card(title, async () => {
    const { total, rows, missing_nodes: missing = [] } = await get('cluster/' + path, query), end = query.skip + rows.length;
    if (query.skip > 0 && !rows.length) change({});
    return [
      table(columns, rows, query.search ? 'Nothing matches.' : empty, { key: query.sort, set: sort => change({ sort }) }),
      missing.length > 0 && html('p', { class: 'warning' }, `This list lacks the data of node ${missing.join(', ')}.`),
      total > rows.length && html('div', { class: 'pager' }, styled('soft', `${number(query.skip + 1)}–${number(end)} of ${number(total)}`),
        turn('Previous', -1, query.skip > 0), turn('Next', 1, end < total)),
    ];
  }, search);
  return section;
}

// Adds the byte rates of `row` to the points of a chart.
function record(points, row) {
  points.push({ time: Date.now(), in: row?.bytes_in_per_second ?? null, out: row?.bytes_out_per_second ?? null });
  while (points[0].time < Date.now() - CHART_MS) points.shift();
  return points;
}

function plot(points, width) {
  const height = 190, left = 62, right = width - 30, top = 8, bottom = height - 42, now = Date.now();
  const span = Math.min(CHART_MS, Math.max(30000, now - (points[0]?.time ?? now)));
  const peak = Math.max(1000, ...points.flatMap(it => [it.in, it.out])), unit = unitOf(peak);
  const step = [1, 2, 5, 10].map(it => it * 10 ** Math.floor(Math.log10(peak / 4))).find(it => it >= peak / 4);
  const steps = Math.ceil(peak / step);
  const x = time => right - (now - time) / span * (right - left), y = value => bottom - value / (steps * step) * (bottom - top);
  const label = (attributes, text) => svg('text', { 'text-anchor': 'middle', ...attributes }, text);
  const parts = [
    label({ transform: `translate(12 ${(top + bottom) / 2}) rotate(-90)` }, `Throughput (${UNITS[unit]}/s)`),
    label({ x: (left + right) / 2, y: height - 4 }, `Local time (UTC${zone(now)})`),
  ];
  for (let value = 0; value <= steps * step; value += step) {
    parts.push(svg('line', { x1: left, x2: right, y1: y(value), y2: y(value) }),
      label({ x: left - 8, y: y(value) + 4, 'text-anchor': 'end' }, decimal(value / 1000 ** unit, 2)));
  }
  const tick = [5000, 15000, 30000, 60000].find(it => x(now + it) - x(now) > 80) ?? 120000;
  for (let time = Math.ceil((now - span) / tick) * tick; time <= now; time += tick) {
    parts.push(svg('line', { x1: x(time), x2: x(time), y1: bottom, y2: bottom + 5 }), label({ x: x(time), y: bottom + 19 }, clock(time)));
  }
  for (const side of ['in', 'out']) {
    // The line has a gap where there are no samples.
    const moves = points.filter(it => it[side] !== null).map((it, index, all) =>
      `${index && it.time - all[index - 1].time < 3 * POLL_MS ? 'L' : 'M'}${x(it.time)} ${y(it[side])}h0`);
    parts.push(svg('path', { class: side, d: moves.join('') }));
  }
  return svg('svg', { width, height, viewBox: `0 0 ${width} ${height}`, role: 'img', 'aria-label': 'Bytes in and out per second over time' }, parts);
}

function chart(title, points) {
  let shown = [];
  const render = (data, body) => {
    shown = points(data);
    return plot(shown, body.clientWidth);
  };
  const section = card(title, render, styled('in', '— In from producers'), styled('out', '- - Out to consumers'));

  // A chart that was drawn for a greater width would hide its newest part.
  const body = section.querySelector('.body');
  new ResizeObserver(() => body.firstChild && body.clientWidth && patch(body, plot(shown, body.clientWidth))).observe(body);
  return section;
}
