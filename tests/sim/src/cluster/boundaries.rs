//! Sends well-formed requests with boundary values to one or three nodes, and restarts them.
//!
//! Clients follow the scripts of `scripts.txt`. Each script is repeated until every field and every
//! version of its APIs has had a boundary value. A run checks these rules:
//!
//! - No node panics or ends, during the requests or when it replays what they have stored.
//! - Every response and every record can be encoded, and decoded again.
//! - The requests of clients leave the cluster usable for other clients, in every version. Those of
//!   operators and nodes come last, because they may rightly throttle or fence.

mod connection;
mod message;
mod scripts;
mod session;
pub(super) mod source;
pub(super) mod values;

use std::collections::{BTreeMap, BTreeSet};

use millrace_authorizer::AuthorizerConfig;
use millrace_codegen::schema::Field;
use millrace_config::{DelegationConfig, ListenerSecurity, TABLES, View};
use millrace_net::api_versions::advertised;
use millrace_net::{ApiKey, ErrorCode};
use millrace_replication::ResourceType;
use millrace_replication::config_key::{ConfigKey, UpdateMode};
use millrace_replication::placement::DRAINED_NODES;
use millrace_shard::setup::{BoundListener, Setup};
use millrace_wire::SecurityProtocol;
use millrace_world::Rng;

use self::connection::Connections;
use self::message::{Layout, Value};
use self::scripts::Step;
use self::session::{Session, Template};
use self::values::{NUMBERS, boundary_text, mutate, pick};
use super::node::{Node, PORT, id_of};
use super::script::Script as _;
use super::terms::{Control, Scenario};
use super::tier::Checked;
use super::{Cluster, HEALING_NS, MS, Parameters, Plant, SECOND};
use crate::outcome::Outcome;

/// The nodes' settings, with which groups form at once and all APIs are enabled.
pub(super) const SETTINGS: [(&str, &str); 9] = [
    ("group.initial.rebalance.delay.ms", "0"),
    ("group.streams.initial.rebalance.delay.ms", "0"),
    ("group.consumer.assignment.interval.ms", "0"),
    ("group.share.assignment.interval.ms", "0"),
    ("group.streams.assignment.interval.ms", "0"),
    ("share.coordinator.state.topic.num.partitions", "2"),
    ("delegation.token.secret.key", "sim"),
    ("sasl.enabled.mechanisms", "PLAIN"),
    (
        "sasl.jaas.config",
        "org.apache.kafka.common.security.plain.PlainLoginModule required user_sim=sim;",
    ),
];

/// Adds a SASL listener, ACLs and delegation tokens, and makes the periodic tasks frequent.
pub(super) fn extend_setup(setup: &mut Setup) {
    let view = View::of(&setup.statics);
    let security = ListenerSecurity::resolve(&view, "SASL", SecurityProtocol::SaslPlaintext);
    setup.listeners.push(BoundListener {
        name: "SASL".to_owned(),
        is_derived: false,
        shard: None,
        port: PORT + 2,
        security: security.expect("the settings are valid"),
    });
    setup.security.delegation = DelegationConfig::resolve(&view);

    let super_users = BTreeSet::from(["User:ANONYMOUS".to_owned()]);
    setup.security.authorizer = Some(AuthorizerConfig { super_users, allows_if_no_entry: true });
    setup.storage.metadata_snapshot_bytes = 200_000;
    setup.storage.group_snapshot_bytes = 200_000;
    setup.storage.retention_check_ms = 1_000;
    setup.storage.initial_task_delay_ms = 1_000;
}

/// The APIs that got a boundary value in each field and version, and whether any of their
/// requests succeeded.
pub type Coverage = BTreeMap<ApiKey, bool>;

/// Runs the simulation of one seed.
pub fn play(seed: u64, plant: Plant, report: Option<&mut dyn FnMut(&str)>) -> (Outcome, Coverage) {
    // Most runs have one node, which takes a seventh of the turns.
    let (nodes, control) = match seed % 8 {
        1 => (3, Control::Joined),
        5 => (3, Control::First),
        2 | 6 => (1, Control::Configured),
        _ => (1, Control::First),
    };
    let terms =
        Parameters { plant, control, ..Parameters::scripted(seed, nodes, Scenario::Boundaries) };
    let mut cluster = Cluster::new(terms, report.is_some());
    let mut run = Run {
        session: Session::new(cluster.rng.fork(), ""),
        rng: cluster.rng.fork(),
        cluster,
        connections: Connections::default(),
        topic: String::new(),
        coverage: Coverage::new(),
        accepted_count: 0,
    };

    let violation = run.play().err();
    let outcome = run.cluster.finish(violation, report);
    (Outcome { acked_count: run.accepted_count, ..outcome }, run.coverage)
}

/// A version of an API, and the field that gets a boundary value.
struct Target {
    layout: Layout,
    /// This is `None` for a valid request, and for a version without fields.
    field: Option<&'static Field>,
}

struct Run {
    cluster: Cluster,
    rng: Rng,
    session: Session,
    connections: Connections,
    /// The topic with which a session starts.
    topic: String,
    coverage: Coverage,
    /// The number of requests with boundary values that succeeded.
    accepted_count: u64,
}

impl Run {
    fn play(&mut self) -> Checked {
        self.cluster.wait_for_nodes()?;
        self.expect_success("setup")?;
        for script in scripts::titled("client") {
            self.expect_success("health")?;
            self.explore(script)?;
        }
        self.expect_success("health")?;
        self.try_settings(ResourceType::Topic, TABLES.topic)?;
        self.try_settings(ResourceType::Group, TABLES.group)?;
        self.try_settings(ResourceType::ClientMetrics, TABLES.client_metrics)?;

        self.check_inventory()?;
        self.connections.close(&mut self.cluster);
        self.cluster.restart()?;
        self.cluster.wait_for_nodes()?;
        self.expect_success("health")?;
        self.check_inventory()?;

        // These requests may leave the cluster unusable, so no health check follows them.
        self.try_settings(ResourceType::Broker, TABLES.broker)?;
        for script in scripts::titled("operator").chain(scripts::titled("node")) {
            self.explore(script)?;
        }
        self.cluster.restart()
    }

    fn begin_session(&mut self) {
        self.connections.close(&mut self.cluster);
        self.connections.node = self.rng.index(self.cluster.nodes.len());
        self.session = Session::new(self.rng.fork(), &self.topic);
        self.session.set("cluster_id", Value::Text(self.cluster.nodes[0].cluster_id()));
    }

    /// Repeats a script, with boundary requests among its valid ones, until no target is left.
    fn explore(&mut self, script: &[Step]) -> Checked {
        let mut targets: BTreeMap<ApiKey, Vec<Target>> =
            script.iter().map(|step| (step.key, targets(&mut self.rng, step.key))).collect();

        while targets.values().any(|remaining| !remaining.is_empty()) {
            self.begin_session();
            self.session.take_boundary_names();
            // Some clients disappear, so that their state is there at the restart.
            let length = if self.rng.chance_per_mille(250) {
                self.rng.index(script.len())
            } else {
                usize::MAX
            };

            for step in script.iter().take(length) {
                let remaining = targets.entry(step.key).or_default();
                let mut has_succeeded = false;
                // One pass uses up to about a third of the API's remaining targets.
                for _ in 0..self.rng.index(3 + remaining.len() / 3).min(remaining.len()) {
                    let target = remaining.swap_remove(self.rng.index(remaining.len()));
                    has_succeeded = self.send(step, target)? == Some(0);
                    self.accepted_count += u64::from(has_succeeded);
                }
                // The later steps depend on this step's effect.
                if !has_succeeded {
                    has_succeeded = self.send_valid(step)? == Some(0);
                }
                *self.coverage.entry(step.key).or_default() |= has_succeeded;
            }
        }
        Ok(())
    }

    /// Gives each dynamic setting a boundary value, and uses the resource.
    fn try_settings(&mut self, kind: ResourceType, keys: &[ConfigKey]) -> Checked {
        const DELETE: Value = Value::Int(1);
        const APPEND: Value = Value::Int(2);

        self.begin_session();
        let name = if kind == ResourceType::Broker { "" } else { self.topic.as_str() };
        self.session.set("resource_type", Value::Int(kind.id().into()));
        self.session.set("resource_name", Value::Text(name.to_owned()));
        self.session.set("group_id", Value::Text(self.topic.clone()));

        // The session's variables fill in the requests of the script named "setting".
        for key in keys.iter().filter(|key| key.update == UpdateMode::ClusterWide) {
            let valid = NUMBERS.into_iter().filter(|number| key.check(number).is_ok());
            let mut choices: Vec<String> = valid.map(str::to_owned).collect();
            choices.push(boundary_text(&mut self.rng, ""));
            self.session.set("setting", Value::Text(key.name.to_owned()));
            self.session.set("setting_value", Value::Text(pick(&mut self.rng, &choices)));

            // The last step deletes the value or appends to it. A connection limit or a drained node
            // would end the run.
            let is_deleted = key.name.contains("connection")
                || self.rng.chance_per_mille(500)
                || key.name == DRAINED_NODES;
            self.session.set("then", if is_deleted { DELETE } else { APPEND });
            for step in scripts::titled("setting").flatten() {
                match self.send_valid(step)? {
                    Some(0) => {}
                    Some(_) if step.key == ApiKey::IncrementalAlterConfigs => break,
                    // A value that blocks clients would hide the effects of the later settings.
                    _ => self.session.set("then", DELETE),
                }
            }
        }

        if kind == ResourceType::Group {
            let title = pick(&mut self.rng, &["consumer", "streams", "share group"]);
            for step in scripts::titled(&format!("client {title}")).flatten() {
                self.send_valid(step)?;
            }
        }
        Ok(())
    }

    /// Runs a script as a new client, and requires that each of its steps succeeds eventually.
    fn expect_success(&mut self, title: &str) -> Checked {
        self.begin_session();
        for step in scripts::titled(title).flatten() {
            self.retry(step, layouts(step.key).next_back().expect("an API has a version"))?;
        }
        self.topic = self.session.text("topic").to_owned();
        Ok(())
    }

    /// Checks that each node can list all that clients have stored, in every version.
    fn check_inventory(&mut self) -> Checked {
        self.begin_session();
        for node in 0..self.cluster.nodes.len() {
            self.connections.node = node;
            for step in scripts::titled("inventory").flatten() {
                layouts(step.key).try_for_each(|layout| self.retry(step, layout))?;
            }
        }
        Ok(())
    }

    /// Repeats a valid request until it succeeds. An earlier attempt may have created its topic.
    fn retry(&mut self, step: &Step, layout: Layout) -> Checked {
        let deadline = self.cluster.now + HEALING_NS;
        loop {
            let code = self.send(step, Target { layout, field: None })?;
            if code == Some(0) || code == Some(ErrorCode::TopicAlreadyExists.code()) {
                return Ok(());
            }
            if self.cluster.now > deadline {
                return Err(format!("a valid {:?} keeps failing with {code:?}", step.key));
            }
            self.cluster.run(100 * MS)?;
        }
    }

    fn send_valid(&mut self, step: &Step) -> Checked<Option<i16>> {
        let layout = pick(&mut self.rng, &layouts(step.key).collect::<Vec<_>>());
        self.send(step, Target { layout, field: None })
    }

    /// Sends one request. Returns the error code of its response, if there is a response.
    /// The target's field, if any, gets a boundary value, and sometimes other fields do too.
    fn send(&mut self, step: &Step, target: Target) -> Checked<Option<i16>> {
        let Target { layout, field: target } = target;
        let image = self.cluster.image();
        let mut request = self.session.request(Template { step, layout, image, target });
        if let Some(target) = target {
            let other_fields_rate = pick(&mut self.rng, &[0, 0, 0, 150]);
            request.visit(&mut |field, value| {
                if std::ptr::eq(field, target) || self.rng.chance_per_mille(other_fields_rate) {
                    mutate(&mut self.rng, layout, field, value);
                }
            });
        }

        let client_id = self.session.text("client_id");
        let mut response = self.connections.call(&mut self.cluster, layout, client_id, &request)?;
        let code = response.as_mut().map(Value::error_code);

        let field = target.map_or("nothing", |field| &field.name);
        let summary = format!("{:?} {} with a boundary in {field}", step.key, layout.version);
        let now = self.cluster.now;
        self.cluster.nodes[0].world.trace_mut().line(format_args!("{now} {summary}: {code:?}"));
        self.cluster
            .check_encoding()
            .map_err(|violation| format!("{violation} after {summary}"))?;

        // These responses carry values that later requests need, such as a member id.
        let usable = [ErrorCode::None, ErrorCode::MemberIdRequired, ErrorCode::TopicAlreadyExists];
        if let Some(response) = &mut response
            && usable.iter().any(|error| Some(error.code()) == code)
        {
            self.session.learn(step.key, response);
        }
        Ok(code)
    }
}

/// Returns the versions of an API that the broker serves.
fn layouts(key: ApiKey) -> impl DoubleEndedIterator<Item = Layout> {
    let row = advertised(key).expect("a script has only advertised APIs");
    (row.min..=row.max)
        .filter(|version| row.serves(*version))
        .map(move |version| Layout::new(key, version))
}

/// Returns each version of an API with one of its fields, and each field with one of its versions.
fn targets(rng: &mut Rng, key: ApiKey) -> Vec<Target> {
    let mut targets = Vec::new();
    let mut by_field: Vec<(&Field, Vec<Layout>)> = Vec::new();
    for layout in layouts(key) {
        let fields = layout.nested_fields(&layout.request());
        let field = if fields.is_empty() { None } else { Some(pick(rng, &fields)) };
        targets.push(Target { layout, field });

        for field in fields {
            match by_field.iter_mut().find(|(other, _)| std::ptr::eq(*other, field)) {
                Some((_, versions)) => versions.push(layout),
                None => by_field.push((field, vec![layout])),
            }
        }
    }

    for (field, versions) in by_field {
        // A record batch has about ten fields of its own.
        let count = if field.name == "records" { 10 } else { 1 };
        targets.extend(
            (0..count).map(|_| Target { layout: pick(rng, &versions), field: Some(field) }),
        );
    }
    targets
}

impl Cluster {
    /// Checks that no node has dropped a message or a record because it could not encode it.
    fn check_encoding(&self) -> Checked {
        let has_failed =
            |node: &&Node| node.counters().any(|shard| shard.encoding_failures.get() > 0);
        match self.nodes.iter().find(has_failed) {
            Some(node) => Err(format!("node {} cannot encode a value", id_of(node.index))),
            None => Ok(()),
        }
    }

    /// Lets timers run, and then stops or kills every node, which replays what it has stored.
    pub(super) fn restart(&mut self) -> Checked {
        self.run(SECOND)?;
        self.check_encoding()?;

        let incarnations: Vec<u64> = self.nodes.iter().map(|node| node.incarnations).collect();
        for node in &mut self.nodes[..self.terms.nodes] {
            let mut logs = (0..2).map(|index| node.log_of("__consumer_offsets", index).into());
            if !logs.all(|log| millrace_shard::decoders::offsets_topic(&log)) {
                return Err(format!("node {} has an unreadable group record", id_of(node.index)));
            }
            if self.rng.chance_per_mille(300) {
                node.stop();
            } else {
                node.kill(self.now);
            }
        }

        // A controlled shutdown takes long if the other nodes are gone.
        self.run(SECOND / 2)?;
        for (node, before) in self.nodes[..self.terms.nodes].iter_mut().zip(incarnations) {
            if node.incarnations == before {
                node.kill(self.now);
            }
        }
        self.run(2 * SECOND)?;
        self.check_encoding()
    }

    /// Waits until all nodes serve clients.
    pub(super) fn wait_for_nodes(&mut self) -> Checked {
        self.wait("all nodes serve", |cluster| {
            cluster.nodes.iter().all(Node::is_serving)
                && cluster.image().live_brokers().count() >= cluster.terms.nodes
        })
    }
}
