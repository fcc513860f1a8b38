// The views of problems, moves, mirrors, events and settings, and the lists that other views share with them.

const SEVERITY_STYLES = { error: 'fault', warning: 'warning' };
const LEVEL_STYLES = { ERROR: 'fault', WARN: 'warning' };

// Shows the commands in a remedy as code.
const withCode = text => text.split('`').map((part, index) => index % 2 ? html('code', {}, part) : part);
const problemLink = ({ id, partitions }) =>
  link('problem', { id }, partitions ? `Show ${number(partitions)} partition${partitions > 1 ? 's' : ''}` : 'What to do');
const errors = texts => styled('name fault', texts.join('\n'));
const assigned = ({ topic, subtopology, partitions }) => html('div', { class: 'name lines' },
  topic === undefined ? 'Tasks of subtopology ' + subtopology : link('topic', { topic }, topic), ': ' + partitions.join(', '));

const memberList = group => list('Members', 'members', { group, limit: 20 }, [
  words('Member', 'member'), words('Client id', 'client'), words('Host', 'host'), words('Instance id', 'instance'),
  textColumn('Assignment', row => row.assignment.map(assigned)),
], 'No node reports a member.');

const SETTING_UNITS = { ms: 1e-3, seconds: 1, minutes: 60, hours: 3600 };

// Returns a duration or a size in a larger unit, or nothing if the setting is small or has no unit.
function readable({ name, value }) {
  const unit = name.split('.').pop(), amount = /^\d+$/.test(value) ? Number(value) : 0;
  if (unit !== 'bytes' && !Object.hasOwn(SETTING_UNITS, unit)) return false;
  if (amount > Number.MAX_SAFE_INTEGER) return 'no limit';
  if (unit === 'bytes') return amount >= 1000 && bytes(amount);
  return amount >= (unit === 'ms' ? 1000 : 60) && duration(amount * SETTING_UNITS[unit]);
}

// The exact value follows, because the readable one is rounded.
const settingValue = row => styled('name', readable(row) ? [readable(row), styled('soft', ` (${row.value})`)] : row.value ?? UNKNOWN);

const settingList = (filter, ...more) => list('Settings', 'settings', filter, [
  words('Name', 'name'), textColumn('Value', settingValue), textColumn('Set by', row => styled(row.source === 'default' && 'soft', row.source)), ...more,
], 'There are none.', 'Filter by name');

const eventList = filter => list('Recent events', 'events', filter, [
  textColumn('Local time', row => new Date(row.timestamp).toLocaleString('sv') + zone(row.timestamp)),
  textColumn('Node', row => nodeLink(row.node)),
  textColumn('Level', row => badge(LEVEL_STYLES[row.level] ?? 'soft', row.level)),
  textColumn('Logger', row => row.target.replace('millrace.', '')),
  textColumn('Message', row => styled('name', [row.partition ? row.partition + ': ' : '', row.message,
    styled('soft', Object.entries(row.fields).map(([name, value]) => ` ${name}=${value}`))])),
], 'There are none.', 'Filter by text');

function problem({ id = '' }) {
  const describe = found => html('div', { class: 'name' },
    html('p', { class: SEVERITY_STYLES[found.severity] }, found.message, ' ', found.node !== null && link('node', { node: found.node }, 'Node ' + found.node)),
    html('p', {}, withCode(found.remedy)));
  const advice = card('What to do', cluster => {
    const found = cluster.problems.filter(other => other.id === id || other.check === id);
    return found.length ? found.map(describe) : styled('good', 'The cluster does not have this problem now.');
  });
  return ['Check ' + id.split('.')[0], advice, partitionList('Affected partitions', { problem: id }, 'Filter by topic')];
}

function moves() {
  const place = (nodes, dir) => styled('name', `Node ${nodes.join(', ')}${dir ? ': ' + dir : ''}`);
  const progress = row => row.blocked ? badge('fault', 'waits for a node')
    : html('progress', { value: row.copied_bytes ?? 0, max: row.size_bytes || 1 });
  return ['', tiles(async () => {
    const balancer = await get('cluster/balancer');
    return [
      ['Balancer', [balancer.mode ?? UNKNOWN, balancer.paused > 0 && styled('warning', ' (paused)')]],
      ['Planned moves', number(balancer.moves_planned)], ['Planned size', bytes(balancer.bytes_planned)],
      ['Its active moves', number(balancer.moves_active)], ['Obstacles', number(balancer.obstacles)],
    ];
  }),
  list('Moves', 'moves', {}, [
    PARTITION, textColumn('From', row => place(row.from, row.from_dir)), textColumn('To', row => place(row.to, row.to_dir)),
    textColumn('Progress', progress), field('Copied', 'copied_bytes', bytes), field('Size', 'size_bytes', bytes),
  ], 'No partition is being moved.', 'Filter by topic')];
}

const OPERATION_VIEWS = {
  problem,
  moves,
  mirrors: () => ['',
    list('Mirrors', 'mirrors', {}, [
      words('Mirror', 'mirror'),
      textColumn('State', row => badge(row.failing || row.errors.length ? 'fault' : row.state === 'mirroring' ? 'good' : 'in', row.state)),
      textColumn('Source', row => styled('name', row.from.join(', '))), words('Topics', 'topics'),
      column('Partitions', PARTITIONS.cell), column('Failing', row => number(row.failing)), column(LAG.title, LAG.cell),
      column('Rate', row => speed(row.bytes_per_second)), textColumn('Errors', row => errors(row.errors)),
    ], 'There are no mirrors.'),
    list('Mirrored partitions', 'mirrored', {}, [
      PARTITION, words('Mirror', 'mirror'), words('State', 'state'), LAG, field('Rate', 'bytes_per_second', speed),
      textColumn('Error', row => errors([row.error])),
    ], 'There are none.', 'Filter by topic')],
  events: () => ['', eventList({}), styled('soft', 'Each node keeps its last 500 log lines in memory, until it restarts.')],
  settings: () => ['', settingList({}, textColumn('Nodes', row => styled('name', row.nodes.join(', ')))),
    styled('soft', 'Settings that have been set come first. Secrets never leave their node.')],
  checks: () => ['', card('Failover', cluster => cluster.verdict), list('Checks', 'checks', { limit: 100 }, [
    textColumn('Check', row => row.result === 'failed' ? link('problem', { id: row.check }, row.check) : row.check),
    textColumn('Result', row => badge({ passed: 'good', failed: SEVERITY_STYLES[row.severity] }[row.result] ?? 'soft', row.result)),
    textColumn('Problem', row => row.result === 'failed' ? styled('name', row.problem) : ''),
  ]), styled('soft', withCode('`millrace doctor` also makes the checks that need a client. A check is partly made while a node’s report is missing.'))],
};
