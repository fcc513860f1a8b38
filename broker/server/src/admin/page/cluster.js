// The views of the whole cluster. Each returns its title and its widgets, which are updated with `/cluster`.

const clusterPoints = [];

const nodeLink = known(node => link('node', { node }, node));
const topicLink = ({ topic }) => link('topic', { topic }, topic, 'name');
const groupLink = ({ group }) => link('group', { group }, group || '(empty id)', 'name');
const partitionLink = ({ topic, partition }) => link('partition', { topic, partition }, `${topic}-${partition}`, 'name');
const nodeState = ({ state }) => badge({ up: 'good', stopping: 'warning', 'no report': 'warning' }[state] ?? 'fault', state);
const health = row => row.offline ? badge('fault', 'offline') : row.under_replicated ? badge('warning', 'under-replicated')
  : row.reassigning ? badge('in', 'reassigning') : badge('good', 'in sync');
// A sum is only a lower bound while a part of it is unreported.
const atLeast = format => (value, row) => (row.unreported && value !== null ? '≥ ' : '') + format(value);
const space = dir => dir.bytes === null ? styled('fault', 'offline') : `${bytes(dir.bytes_free)} of ${bytes(dir.bytes)}`;
const fullest = dirs => [...dirs].sort((a, b) => (a.bytes_free / a.bytes || 0) - (b.bytes_free / b.bytes || 0))[0];
const asTiles = (columns, row) => row && columns.map(it => [it.title, it.cell(row)]);

const TOPIC = { ...textColumn('Topic', topicLink), key: '' };
const GROUP = { ...textColumn('Group', groupLink), key: '' };
const PARTITION = { ...textColumn('Partition', partitionLink), key: '' };
const HEALTH = textColumn('State', health);
const PARTITIONS = field('Partitions', 'partitions', number);
const SIZE = field('Size', 'total_bytes', atLeast(bytes));
const TIERED = field('Tiered', 'tiered_bytes', (value, row) => value === 0 ? styled('soft', 'none') : atLeast(bytes)(value, row));
const DISK = field('On disk', 'disk_bytes', atLeast(bytes));
const SAVED = field('Saved', 'saved_bytes', (value, row) => value === 0 ? styled('soft', 'none')
  : known(saved => `${Math.floor(100 * saved / (saved + row.disk_bytes))}%`)(value));
const RECORDS = field('Records/s', 'records_per_second', atLeast(number));
const TRAFFIC = [field('In', 'bytes_in_per_second', atLeast(speed)), field('Out', 'bytes_out_per_second', atLeast(speed))];
const LAG = field('Lag (records)', 'lag', atLeast(number));
const COMMITTED = column('Committed offset', row => number(row.committed_offset));
const HIGH_WATERMARK = column('High watermark', row => number(row.high_watermark));
const LEADER = column('Leader', row => nodeLink(row.leader));
const MEMBERSHIP = [textColumn('State', row => row.state), column('Members', row => number(row.members))];
const GROUP_FIGURES = [...MEMBERSHIP, column('Coordinator', row => nodeLink(row.coordinator)), PARTITIONS, LAG];
const TOPIC_FIGURES = [HEALTH, PARTITIONS, column('Replication', row => number(row.replication_factor)), SIZE, TIERED, DISK, SAVED, RECORDS, ...TRAFFIC];
const NODE_FIGURES = [field('Leaders', 'leaders', number), field('Replicas', 'replicas', number), ...TRAFFIC, DISK];
const PARTITION_COLUMNS = [
  PARTITION, HEALTH, LEADER, column('Replicas', row => row.replicas.join(', ')),
  column('Out of sync', row => styled('fault', row.replicas.filter(node => !row.isr.includes(node)).join(', '))),
  HIGH_WATERMARK, field('Size', 'total_bytes', bytes), TIERED, ...TRAFFIC,
];

const first = async (path, filter) => (await get('cluster/' + path, filter)).rows[0];
const partitionList = (title, filter, search) => list(title, 'partitions', filter, PARTITION_COLUMNS, 'There are none.', search);
const unhealthyList = limit => partitionList('Under-replicated and offline partitions', { unhealthy: true, sort: 'offline', limit });
const groupList = (filter, columns, search) => list('Groups by lag', 'groups', { sort: 'lag', ...filter }, [GROUP, ...columns], 'No node reports a group.', search);
const offsetList = (filter, subject) => list('Committed offsets', 'offsets', { sort: 'lag', ...filter }, [subject, COMMITTED, LAG], 'There are none.');

// The tiles and the chart of the row that `load` returns.
function figures(columns, load) {
  const points = [], graph = chart('Throughput', row => record(points, row));
  const top = tiles(async cluster => {
    const row = await load(cluster);
    await graph.update(row);
    return asTiles(columns, row);
  });
  return [top, html('div', {}, graph)];
}

function overview() {
  const count = (value, style) => value ? link('partitions', {}, number(value), style) : '0';
  const part = (some, all) => styled(some < all && 'warning', `${some} of ${all}`);
  const survival = ({ survives_node_loss: survives, verdict }) => html('a',
    { href: '#checks', title: verdict, class: survives === null ? 'soft' : survives ? 'good' : 'warning' },
    survives === null ? 'unknown' : survives ? 'yes' : 'no');
  const unhealthy = unhealthyList(5);
  const whileUnhealthy = html('div', { hidden: '', update: cluster => {
    whileUnhealthy.hidden = cluster.offline + cluster.under_replicated === 0;
    return whileUnhealthy.hidden || unhealthy.update();
  } }, unhealthy);
  return ['', tiles(cluster => [
    ['Nodes up', part(cluster.nodes.filter(it => ['up', 'no report'].includes(it.state)).length, cluster.nodes.length)],
    ['Controller', cluster.controller === null ? styled('fault', 'none') : link('node', { node: cluster.controller }, 'Node ' + cluster.controller)],
    ['Voters reachable', known(some => part(some, cluster.voters))(cluster.voters_reachable)],
    ['Survives a node loss', survival(cluster)],
    ['Partitions', number(cluster.partitions)],
    ['Under-replicated', count(cluster.under_replicated, 'warning')],
    ['Offline', count(cluster.offline, 'fault')],
    ...asTiles(TRAFFIC, cluster),
  ]),
  chart('Cluster throughput', () => clusterPoints),
  card('Nodes', cluster => table([
    textColumn('Node', ({ node }) => [link('node', { node }, 'Node ' + node), node === cluster.node && styled('soft', ' (this)')]),
    textColumn('State', nodeState),
    textColumn('Roles', row => [['broker', 'voter'].filter(role => row[role]).join(', '), ' ', row.controller && badge('in', 'controller')]),
    textColumn('Address', row => row.address ?? UNKNOWN),
    textColumn('Rack', row => row.rack ?? UNKNOWN),
    ...NODE_FIGURES,
    column('Free on fullest disk', row => known(space)(fullest(row.log_dirs))),
  ], cluster.nodes)),
  whileUnhealthy,
  group('two',
    list('Busiest topics', 'topics', { sort: 'bytes_per_second', limit: 5 }, [TOPIC, ...TRAFFIC, SIZE], 'There are no topics.'),
    groupList({ limit: 5 }, [...MEMBERSHIP, LAG]))];
}

const CLUSTER_VIEWS = {
  overview,
  topics: () => ['', list('Topics', 'topics', { sort: 'total_bytes' }, [TOPIC, ...TOPIC_FIGURES], 'There are no topics.', 'Filter by name'),
    styled('soft', '“Size” counts each record once, “Tiered” those in the object store, and “On disk” all replicas. “Saved” is the effect of segment compression. “In” and “Out” exclude replication.')],
  partitions: () => ['', unhealthyList(20), partitionList('All partitions', { sort: 'bytes_in_per_second' }, 'Filter by topic')],
  groups: () => ['', groupList({}, GROUP_FIGURES, 'Filter by name')],
  topic: ({ topic }) => ['Topic ' + topic, ...figures(TOPIC_FIGURES, () => first('topics', { topic })),
    list('Storage', 'topics', { topic }, [words('Kept', 'retention'), words('Compression', 'compression')], 'The topic does not exist.'),
    partitionList('Partitions', { topic, limit: 20 }), groupList({ topic }, GROUP_FIGURES),
    settingList({ topic, limit: 10 }), eventList({ topic, limit: 10 })],
  group: ({ group }) => ['Group ' + group, tiles(async () => asTiles(GROUP_FIGURES, await first('groups', { group }))),
    memberList(group), offsetList({ group }, PARTITION), eventList({ group, limit: 10 })],
  partition: ({ topic, partition }) => [[`Partition ${partition} of `, topicLink({ topic })],
    ...figures([HEALTH, LEADER, field('Leader epoch', 'leader_epoch', number), SIZE, TIERED, SAVED, RECORDS, ...TRAFFIC], () => first('partitions', { topic, partition })),
    list('Replicas', 'replicas', { topic, partition }, [
      textColumn('Node', row => nodeLink(row.node)),
      textColumn('Role', row => row.leader ? 'leader' : 'follower'),
      textColumn('State', row => row.in_sync ? badge('good', 'in sync') : badge('fault', 'out of sync')),
      field('Log start', 'log_start_offset', number), HIGH_WATERMARK, field('Log end', 'log_end_offset', number), field('On disk', 'size_bytes', bytes),
    ], 'There are none.'),
    styled('soft', 'Each node samples its offsets every 5 s, so those of in-sync replicas differ while records arrive.'),
    offsetList({ topic, partition }, GROUP)],
  node({ node }) {
    const find = cluster => cluster.nodes.find(it => String(it.node) === node);
    return ['Node ' + node, ...figures([column('State', nodeState), column('Version', row => row.version ?? UNKNOWN), ...NODE_FIGURES], find),
      card('Log directories', cluster => table([textColumn('Path', dir => styled('name', dir.path)), column('Free space', space)],
        find(cluster)?.log_dirs ?? [], 'The node has not reported any.')),
      partitionList('Partitions with a replica here', { node, limit: 20 }, 'Filter by topic'),
      settingList({ node, limit: 10 }), eventList({ node, limit: 10 })];
  },
};
