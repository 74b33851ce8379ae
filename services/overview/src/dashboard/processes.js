// @ts-check
// Every KVAtlas process of the cluster, with its role, state, version and findings.

import { box, counted, rankOf, redraw, toneOf } from './draw.js';
import { ago, find, plain, Table } from './table.js';

/** @import { Overview, Process } from './overview.js' */

/** The pool of a picker that has a list of endpoints, and no InferencePool. */
const FIXED_POOL = 'default/fixed';

/** @param {Process} process */
const isPresent = (process) => process.gone_seconds === null;

/** @param {Process} process */
const secondsOf = (process) => process.gone_seconds ?? (Date.now() - process.started_at_ms) / 1e3;

/** @param {Process} process */
const stateText = (process) => (isPresent(process) ? process.state : `${process.state} ${ago(secondsOf(process))} ago`);

/** Trouble comes first. @param {Process} process */
const stateOrder = (process) => `${rankOf(process.state)} ${process.findings.length ? 0 : 1} ${process.role} ${process.name}`;

/** A process that leaves in order is not ready, and that is no fault. @param {Process} process */
function findingsText(process) {
  const findings = /^(stopping|left)$/.test(process.state) ? [] : process.findings;
  return findings.map((finding) => plain(`${finding.subject}: ${finding.seen}`, 200)).join(' · ');
}

/** @param {HTMLElement} cell @param {Process} process */
function paintState(cell, process) {
  cell.className = `state ${toneOf(process.state)}`;
}

const table = new Table(find('#processes .rows'), [
  { name: 'process', of: (/** @type {Process} */ process) => process.name },
  { name: 'role', of: (/** @type {Process} */ process) => process.role },
  { name: 'state', look: 'state', of: stateOrder, text: stateText, paint: paintState },
  {
    name: 'up for',
    of: (/** @type {Process} */ process) => (isPresent(process) ? secondsOf(process) : undefined),
    text: (/** @type {Process} */ process) => (isPresent(process) ? ago(secondsOf(process)) : ''),
  },
  { name: 'version', of: (/** @type {Process} */ process) => process.version },
  { name: 'pools', of: (/** @type {Process} */ process) => process.pools.filter((pool) => pool !== FIXED_POOL).join(', ') },
  { name: 'findings', look: 'long', of: findingsText, text: findingsText },
], 2, true);

/** @param {Overview} overview */
export function showProcesses({ processes, own_part_only: ownPartOnly }) {
  const present = processes.filter(isPresent);
  const versions = new Set(present.map((process) => process.version));
  const ready = present.filter((process) => process.state === 'ready');

  const sums = [`${ready.length} of ${present.length} ready`];
  const vanished = processes.filter((process) => process.state === 'vanished');
  if (vanished.length) sums.push(`${vanished.length} vanished`);
  if (versions.size > 1) sums.push(counted(versions.size, 'version'));
  const summary = ownPartOnly ? 'only this one is known' : sums.join(', ');

  redraw(find('#processes h2'), 'KVAtlas processes', box('span', 'faint', ` ${summary}`));
  table.show(processes);
}
