// How names, numbers and lists are shown.

// Rows of a table that are drawn at first, and with each scroll to its end: more than fit.
const ROWS = Math.ceil(Math.max(screen.height, innerHeight, 1_000) / 16);
const NAMED = 8;
export const MEDIA = ['gpu', 'cpu', 'disk', 'remote'];

export const find = (selector) => document.querySelector(selector);
// Without Intl, whose data a new page would have to load first.
export const count = (number) => String(Math.round(number * 10) / 10).replace(/\B(?=(\d{3})+\b)/g, ',');
// Numbers within a text are sorted by their value.
export const sortKey = (value) => (typeof value === 'string' ? value.toLowerCase().replace(/\d+/g, (digits) => digits.padStart(10, '0')) : value);

export function make(tag, properties = {}, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

// Names are untrusted input from engines and clients. Invisible characters and bidirectional
// controls are shown as escapes.
export function plain(value, longest = 120) {
  const text = String(value ?? '').slice(0, longest + 1);
  const cut = text.length > longest ? `${text.slice(0, longest)}…` : text;
  return cut.replace(/[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu, (c) => `\\u{${c.codePointAt(0).toString(16)}}`);
}

export function some(names) {
  const more = names.length - NAMED;
  return names.slice(0, NAMED).map((name) => plain(name).replace(/#0$/, '')).join(', ') + (more > 0 ? ` and ${count(more)} more` : '');
}

export function ago(seconds) {
  if (seconds < 100) return `${Math.max(0, Math.round(seconds))} s`;
  return seconds < 6_000 ? `${Math.round(seconds / 60)} min` : `${count(Math.round(seconds / 3_600))} h`;
}

// A table is sorted by a click on a heading, and leaves out columns without any value. Cells are
// changed only where their text does, so that a refresh disturbs neither a selection nor the scroll.
export class Table {
  constructor(place, columns, sorted, ascending = false) {
    Object.assign(this, { columns, sorted: columns[sorted], ascending, rows: [], drawn: ROWS });
    const headings = columns.map((column) => {
      const button = make('button', { type: 'button', textContent: column.name, title: column.hint ?? '' });
      button.addEventListener('click', () => this.sort(column));
      column.heading = make('th', { scope: 'col' }, button);
      return column.heading;
    });
    this.body = make('tbody');
    place.append(make('table', {}, make('thead', {}, make('tr', {}, ...headings)), this.body));
    place.addEventListener('scroll', () => {
      const left = place.scrollHeight - place.scrollTop - place.clientHeight;
      if (left > place.clientHeight || this.drawn >= this.rows.length) return;
      this.drawn += ROWS;
      this.show(this.rows);
    });
  }

  sort(column) {
    const isNumber = this.rows.some((row) => typeof column.of(row) === 'number');
    this.ascending = this.sorted === column ? !this.ascending : !isNumber;
    this.sorted = column;
    this.show(this.rows);
  }

  show(rows) {
    const sign = this.ascending ? 1 : -1;
    const keyed = rows.map((row) => [sortKey(this.sorted.of(row) ?? ''), row]);
    keyed.sort(([a], [b]) => (a === '') - (b === '') || sign * ((a > b) - (a < b)));
    this.rows = keyed.map(([, row]) => row);
    for (const column of this.columns) {
      column.isEmpty = !rows.some((row) => (column.of(row) ?? '') !== '');
      column.heading.hidden = column.isEmpty;
      column.heading.className = (column.look ?? 'number') === 'number' && rows.some((row) => typeof column.of(row) === 'number') ? 'number' : '';
      column.heading.ariaSort = column !== this.sorted ? null : this.ascending ? 'ascending' : 'descending';
    }
    const shown = this.rows.slice(0, this.drawn);
    while (this.body.rows.length > shown.length) this.body.lastChild.remove();
    shown.forEach((row, at) => this.fill(this.body.rows[at] ?? this.add(), row));
  }

  add() {
    const line = make('tr');
    for (const column of this.columns) {
      const cell = make('td', { className: column.look ?? '' });
      if (column.link) cell.append(make('a'));
      line.append(cell);
    }
    return this.body.appendChild(line);
  }

  fill(line, row) {
    this.columns.forEach((column, at) => {
      const cell = line.cells[at];
      if (cell.hidden !== column.isEmpty) cell.hidden = column.isEmpty;
      if (column.isEmpty) return;
      const value = column.of(row);
      const text = column.text ? column.text(row) : typeof value === 'number' ? count(value) : plain(value);
      column.paint?.(cell, row);
      if (column.link) cell.firstChild.href = column.link(row);
      if (cell.textContent === text) return;
      (column.link ? cell.firstChild : cell).textContent = text;
      cell.title = text.length > 30 ? text : '';
      if (!column.look) cell.className = typeof value === 'number' ? 'number' : '';
    });
  }
}

// A bar behind a cell's text, of the whole width if the media hold `whole` together.
export function bar(cell, held, whole) {
  let end = 0;
  const parts = MEDIA.map((medium) => {
    const begin = end;
    end += (100 * (held?.[medium] ?? 0)) / Math.max(1, whole);
    return `var(--${medium}) ${begin}% ${end}%`;
  });
  cell.style.backgroundImage = `linear-gradient(to right, ${parts.join()}, transparent ${end}%)`;
  cell.title = MEDIA.filter((medium) => held?.[medium]).map((medium) => `${count(held[medium])} on ${medium}`).join(', ');
}
