//! Cases as scripts of steps, and the player that runs them against a broker.
//!
//! In requests, `%T` stands for the topic prefix of this case and run. In responses the prefix is
//! replaced by `%T`, so recordings do not depend on the run. `$name` is replaced by the value that
//! an earlier step captured under that name. Within hex data, `$hex16:NAME$` is a name with its
//! 16-bit length.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

use crate::codec;
use crate::connection::{CLIENT, Connection, Reply, frame};
use crate::layout::Layouts;

/// How long a step that waits for a state is repeated.
const UNTIL_TIMEOUT: Duration = Duration::from_secs(20);

/// The correlation ID that the request of a [`Step::Raw`] must carry.
pub const RAW_CORRELATION_ID: i32 = 0x0102_0304;

/// The condition that a repeated request waits for.
#[derive(Clone, Debug)]
pub enum Until {
    /// The reply holds this value at this JSON pointer.
    Is(String, Value),
    /// The reply no longer holds this value at this JSON pointer.
    IsNot(String, Value),
}

impl Until {
    fn holds(&self, reply: &Value) -> bool {
        match self {
            Self::Is(pointer, value) => reply.pointer(pointer) == Some(value),
            Self::IsNot(pointer, value) => reply.pointer(pointer) != Some(value),
        }
    }
}

/// One request and what is done with its reply.
#[derive(Clone, Debug)]
pub struct Call {
    /// Kafka's name of the API.
    pub api: String,
    /// The version that is sent.
    pub version: i16,
    /// The request's fields.
    pub body: Value,
    /// Variables set from the reply: name and JSON pointer.
    pub captures: Vec<(String, String)>,
    /// Whether this is a setup request, whose reply is used but not recorded.
    pub is_setup: bool,
    /// A condition on the reply. The request is repeated until it holds.
    pub until: Option<Until>,
    /// The client ID to send, or `None` for [`CLIENT`].
    pub client: Option<String>,
    /// False for a produce with acks=0, which has no reply.
    pub expects_reply: bool,
}

/// One step of a script.
#[derive(Clone, Debug)]
pub enum Step {
    /// A request and its reply.
    Call(Call),
    /// Requests sent in one write, replies read afterwards.
    Pipeline(Vec<Call>),
    /// Sends raw bytes and records one reply or the disconnect. The reply is decoded if an API and
    /// a version are given.
    Raw(Vec<u8>, Option<(String, i16)>),
    /// A request sent over another connection, by number; its reply is taken later.
    Send(usize, Call),
    /// The reply to what was sent over that connection.
    Receive(usize),
    /// Replaces the connection with a new one.
    Reconnect,
    /// Waits for this long, so that the broker's clock advances.
    Pause(Duration),
}

/// One case.
#[must_use]
#[derive(Clone, Debug)]
pub struct Script {
    /// The name, as `group/name`. The group selects the corpus file.
    pub name: String,
    /// The steps to run, in order.
    pub steps: Vec<Step>,
    /// Whether responses that list all topics are filtered to this case's topics.
    pub only_own: bool,
    /// Whether the presence of a throttle time is recorded.
    pub records_throttling: bool,
    topics: Vec<String>,
}

impl Script {
    /// Creates an empty script.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            steps: Vec::new(),
            only_own: false,
            records_throttling: false,
            topics: Vec::new(),
        }
    }

    /// Filters responses to the case's own topics.
    pub fn only_own(mut self) -> Self {
        self.only_own = true;
        self
    }

    /// Records whether a response has a throttle time, but not its length, which varies.
    pub fn records_throttling(mut self) -> Self {
        self.records_throttling = true;
        self
    }

    /// Adds a recorded request.
    pub fn call(mut self, api: &str, version: i16, body: Value) -> Self {
        self.steps.push(Step::Call(call(api, version, body)));
        self
    }

    /// Adds a recorded request for each body.
    pub fn call_each(
        mut self,
        api: &str,
        version: i16,
        bodies: impl IntoIterator<Item = Value>,
    ) -> Self {
        self.steps.extend(bodies.into_iter().map(|body| Step::Call(call(api, version, body))));
        self
    }

    /// Adds a setup request, which is not recorded.
    pub fn setup(self, api: &str, version: i16, body: Value) -> Self {
        self.step(Step::Call(Call { is_setup: true, ..call(api, version, body) }))
    }

    /// Adds a setup request that is repeated until its reply holds `value` at `pointer`.
    pub fn until(self, api: &str, version: i16, body: Value, pointer: &str, value: Value) -> Self {
        let until = Some(Until::Is(pointer.to_owned(), value));
        self.step(Step::Call(Call { is_setup: true, until, ..call(api, version, body) }))
    }

    /// Adds a setup request that is repeated while its reply holds `value` at `pointer`.
    pub fn until_not(
        self,
        api: &str,
        version: i16,
        body: Value,
        pointer: &str,
        value: Value,
    ) -> Self {
        let until = Some(Until::IsNot(pointer.to_owned(), value));
        self.step(Step::Call(Call { is_setup: true, until, ..call(api, version, body) }))
    }

    /// Makes the last request use the client ID `id`.
    pub fn with_client_id(mut self, id: &str) -> Self {
        if let Some(Step::Call(call)) = self.steps.last_mut() {
            call.client = Some(id.to_owned());
        }
        self
    }

    /// Lets the broker's clock move on.
    pub fn pause(mut self, time: Duration) -> Self {
        self.steps.push(Step::Pause(time));
        self
    }

    /// Sets variable `name` from the reply to the last request.
    pub fn capture(mut self, name: &str, pointer: &str) -> Self {
        if let Some(Step::Call(call)) = self.steps.last_mut() {
            call.captures.push((name.to_owned(), pointer.to_owned()));
        }
        self
    }

    /// Adds a request that has no reply.
    pub fn call_without_reply(self, api: &str, version: i16, body: Value) -> Self {
        self.step(Step::Call(Call { expects_reply: false, ..call(api, version, body) }))
    }

    /// Sends a request over connection `number` (from 1) without waiting for the reply.
    pub fn send(mut self, number: usize, api: &str, version: i16, body: Value) -> Self {
        self.steps.push(Step::Send(number, call(api, version, body)));
        self
    }

    /// Records the reply on connection `number`. Each capture is a variable and a JSON pointer.
    pub fn receive(mut self, number: usize, captures: &[(&str, &str)]) -> Self {
        self.steps.push(Step::Receive(number));

        // The player takes the captures from the request, so they are added to the matching send.
        let sent = self.steps.iter_mut().rev().find_map(|step| match step {
            Step::Send(to, call) if *to == number => Some(call),
            _ => None,
        });
        if let Some(call) = sent {
            for (name, pointer) in captures {
                call.captures.push(((*name).to_owned(), (*pointer).to_owned()));
            }
        }
        self
    }

    /// Adds an arbitrary step.
    pub fn step(mut self, step: Step) -> Self {
        self.steps.push(step);
        self
    }

    /// Creates the topic `%T-{suffix}`, waits until it can be used and captures its id as
    /// `$suffix`. It is deleted when the script ends.
    pub fn topic(self, suffix: &str, partitions: i32, configs: &[(&str, &str)]) -> Self {
        let name = format!("%T-{suffix}");
        let configs: Vec<Value> =
            configs.iter().map(|(key, value)| json!({ "Name": key, "Value": value })).collect();
        let mut script = self.setup(
            "CreateTopics",
            7,
            json!({ "Topics": [{ "Name": name, "NumPartitions": partitions,
                "ReplicationFactor": 1, "Configs": configs }], "timeoutMs": 30_000 }),
        );

        script.topics.push(name);
        script.capture(suffix, "/Topics/0/TopicId").wait_for_topic(suffix, partitions - 1)
    }

    /// Waits until the partitions of the topic `%T-{suffix}` up to `last` serve requests.
    ///
    /// Kafka shows a topic in its metadata before its log is there, partition by partition.
    pub fn wait_for_topic(self, suffix: &str, last: i32) -> Self {
        let name = format!("%T-{suffix}");
        let mut script = self.until(
            "Metadata",
            12,
            json!({ "Topics": [{ "Name": name }], "AllowAutoTopicCreation": false }),
            "/Topics/0/Partitions/0/LeaderId",
            json!(1),
        );

        for partition in 0..=last {
            script = script.until(
                "ListOffsets",
                7,
                json!({ "ReplicaId": -1, "Topics": [{ "Name": name, "Partitions": [
                    { "PartitionIndex": partition, "Timestamp": -1 }] }] }),
                "/Topics/0/Partitions/0/ErrorCode",
                json!(0),
            );
        }
        script
    }

    /// Registers a topic that the script creates itself, so that it is deleted at the end.
    pub fn owns_topic(mut self, suffix: &str) -> Self {
        self.topics.push(format!("%T-{suffix}"));
        self
    }

    /// Returns the request that deletes the case's topics, if it has any.
    pub fn teardown(&self) -> Option<Call> {
        if self.topics.is_empty() {
            return None;
        }

        let body = json!({ "TopicNames": self.topics, "TimeoutMs": 30_000 });
        Some(Call { is_setup: true, ..call("DeleteTopics", 5, body) })
    }
}

/// Creates a recorded call without options.
pub fn call(api: &str, version: i16, body: Value) -> Call {
    Call {
        api: api.to_owned(),
        version,
        body,
        captures: Vec::new(),
        is_setup: false,
        until: None,
        client: None,
        expects_reply: true,
    }
}

/// A recorded exchange.
#[derive(Clone, Debug, PartialEq)]
pub struct Exchange {
    /// The API, version and fields of the request, before substitution.
    pub request: String,
    /// The API name, which selects the masking rules.
    pub api: String,
    /// The reply as a tree, not masked yet; `{"closed": true}` and the like when there is none.
    pub reply: Value,
}

/// A connection that [`Step::Send`] opened, with its latest request.
struct ExtraConnection {
    connection: Connection,
    call: Call,
    correlation: i32,
}

/// Runs scripts against one broker.
pub struct Player<'a> {
    layouts: &'a Layouts,
    bootstrap: String,
    run: String,
    /// The correlation ID of the latest request.
    correlation: i32,
    connection: Option<Connection>,
    extra_connections: BTreeMap<usize, ExtraConnection>,
    variables: BTreeMap<String, Value>,
    prefix: String,
}

impl<'a> Player<'a> {
    /// Creates a player for `bootstrap`. `run` must be unique among the runs on that broker.
    pub fn new(layouts: &'a Layouts, bootstrap: &str, run: &str) -> Self {
        Self {
            layouts,
            bootstrap: bootstrap.to_owned(),
            run: run.to_owned(),
            correlation: 0,
            connection: None,
            extra_connections: BTreeMap::new(),
            variables: BTreeMap::new(),
            prefix: String::new(),
        }
    }

    /// Runs `script` and returns its recorded exchanges.
    pub fn play(&mut self, script: &Script) -> Result<Vec<Exchange>> {
        self.connection = None;
        self.extra_connections.clear();
        self.variables.clear();
        self.prefix = format!("{}-{}", self.run, script.name.replace('/', "."));

        let outcome = self.run_steps(&script.steps);
        if let Some(step) = script.teardown() {
            // The topics are deleted even after a failure, and the cleanup cannot fail the case.
            let _ = self.run_call(&step);
        }
        outcome.with_context(|| script.name.clone())
    }

    /// Returns the topic prefix of the last script that ran.
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    fn run_steps(&mut self, steps: &[Step]) -> Result<Vec<Exchange>> {
        let mut exchanges = Vec::new();
        for (index, step) in steps.iter().enumerate() {
            match step {
                Step::Call(call) => {
                    let reply = self
                        .run_call(call)
                        .with_context(|| format!("step {index}, {} {}", call.api, call.version))?;
                    if !call.is_setup && call.expects_reply {
                        exchanges.push(exchange(call, self.mask_producer_ids(reply)));
                    }
                }
                Step::Pipeline(calls) => exchanges.extend(self.run_pipeline(calls)?),
                Step::Raw(bytes, decode_as) => {
                    let (api, version) = decode_as.clone().unwrap_or_default();
                    exchanges.push(self.run_raw(bytes, api, version)?);
                }
                Step::Send(number, call) => self.send_on(*number, call)?,
                Step::Receive(number) => exchanges.push(self.receive_on(*number)?),
                Step::Reconnect => self.connection = None,
                Step::Pause(time) => std::thread::sleep(*time),
            }
        }
        Ok(exchanges)
    }

    /// Sends all requests in one write, and then reads their replies.
    fn run_pipeline(&mut self, calls: &[Call]) -> Result<Vec<Exchange>> {
        let first_correlation = self.correlation + 1;
        let mut bytes = Vec::new();
        for call in calls {
            bytes.extend_from_slice(&self.encode(call)?);
        }
        self.connected()?.send(&bytes);

        let mut exchanges = Vec::new();
        for (call, correlation) in calls.iter().zip(first_correlation..) {
            if call.expects_reply {
                let reply = self.read_reply(&call.api, call.version, correlation)?;
                exchanges.push(exchange(call, reply));
            }
        }
        Ok(exchanges)
    }

    /// Sends raw bytes, reads one reply and closes the connection.
    fn run_raw(&mut self, bytes: &[u8], api: String, version: i16) -> Result<Exchange> {
        self.connected()?.send(bytes);
        let reply = self.read_reply(&api, version, RAW_CORRELATION_ID)?;
        self.connection = None;

        let start = codec::to_hex(&bytes[..bytes.len().min(64)]);
        Ok(Exchange { request: format!("raw {} bytes {start}", bytes.len()), api, reply })
    }

    /// Sends a request on the extra connection `number`, which is opened on first use.
    fn send_on(&mut self, number: usize, call: &Call) -> Result<()> {
        let bytes = self.encode(call)?;
        let mut connection = match self.extra_connections.remove(&number) {
            Some(extra) => extra.connection,
            None => Connection::open(&self.bootstrap)?,
        };
        connection.send(&bytes);

        let extra =
            ExtraConnection { connection, call: call.clone(), correlation: self.correlation };
        self.extra_connections.insert(number, extra);
        Ok(())
    }

    /// Reads the reply to the latest request on the extra connection `number`.
    fn receive_on(&mut self, number: usize) -> Result<Exchange> {
        let ExtraConnection { connection, call, correlation } =
            self.extra_connections.remove(&number).context("nothing was sent")?;

        // `read_reply` uses the main connection, so the two are swapped meanwhile.
        let main = self.connection.replace(connection);
        let reply = self.read_reply(&call.api, call.version, correlation)?;
        if let Some(connection) = std::mem::replace(&mut self.connection, main) {
            // The connection stays open, and the next send replaces the request and its ID.
            let extra = ExtraConnection { connection, call: call.clone(), correlation: 0 };
            self.extra_connections.insert(number, extra);
        }

        self.capture_variables(&call, &reply)?;
        Ok(exchange(&call, reply))
    }

    /// Sends a request, repeatedly if it has a condition, and returns the last reply.
    fn run_call(&mut self, call: &Call) -> Result<Value> {
        let start = Instant::now();
        loop {
            let bytes = self.encode(call)?;
            self.connected()?.send(&bytes);
            if !call.expects_reply {
                return Ok(Value::Null);
            }

            let reply = self.read_reply(&call.api, call.version, self.correlation)?;
            if let Some(until) = &call.until
                && !until.holds(&reply)
            {
                ensure!(start.elapsed() < UNTIL_TIMEOUT, "{until:?} never held: {reply}");
                std::thread::sleep(Duration::from_millis(20));
                continue;
            }

            self.capture_variables(call, &reply)?;
            return Ok(reply);
        }
    }

    fn capture_variables(&mut self, call: &Call, reply: &Value) -> Result<()> {
        for (name, pointer) in &call.captures {
            let value = reply
                .pointer(pointer)
                .with_context(|| format!("nothing at {pointer} in {reply}"))?;
            self.variables.insert(name.clone(), value.clone());
        }
        Ok(())
    }

    fn connected(&mut self) -> Result<&mut Connection> {
        if self.connection.is_none() {
            self.connection = Some(Connection::open(&self.bootstrap)?);
        }
        self.connection.as_mut().context("no connection")
    }

    /// Encodes a request as a frame with the next correlation ID.
    fn encode(&mut self, call: &Call) -> Result<Vec<u8>> {
        self.correlation += 1;
        let body = self.substitute(&call.body)?;
        let request = self.layouts.request(&call.api)?;
        let body = codec::encode(request, call.version, &body)?;

        let client = call.client.as_deref().unwrap_or(CLIENT).replace("%T", &self.prefix);
        frame(self.layouts, &call.api, call.version, &client, self.correlation, &body)
    }

    /// Replaces the variables and the topic prefix in a request.
    fn substitute(&self, value: &Value) -> Result<Value> {
        Ok(match value {
            Value::String(text) => match text.strip_prefix('$') {
                Some(name) => {
                    self.variables.get(name).with_context(|| format!("no variable {name}"))?.clone()
                }
                None => json!(expand_hex_names(&text.replace("%T", &self.prefix))),
            },
            Value::Array(list) => {
                list.iter().map(|item| self.substitute(item)).collect::<Result<_>>()?
            }
            Value::Object(object) => object
                .iter()
                .map(|(name, item)| Ok((name.clone(), self.substitute(item)?)))
                .collect::<Result<serde_json::Map<_, _>>>()?
                .into(),
            other => other.clone(),
        })
    }

    /// Replaces producer IDs in a reply by the `pid…` variables that captured them.
    fn mask_producer_ids(&self, reply: Value) -> Value {
        let name_of = |id: &Value| {
            let mut ids = self.variables.iter().filter(|(name, _)| name.starts_with("pid"));
            ids.find(|(_, value)| *value == id).map(|(name, _)| json!(format!("${name}")))
        };

        match reply {
            Value::Array(list) => {
                list.into_iter().map(|item| self.mask_producer_ids(item)).collect()
            }
            Value::Object(object) => object
                .into_iter()
                .map(|(field, item)| {
                    let is_id = ["ProducerId", "producer_id"].contains(&field.as_str());
                    let named = if is_id { name_of(&item) } else { None };
                    (field, named.unwrap_or_else(|| self.mask_producer_ids(item)))
                })
                .collect::<serde_json::Map<_, _>>()
                .into(),
            other => other,
        }
    }

    /// Reads and decodes a reply, or describes why there is none. An empty `api` leaves it as hex.
    fn read_reply(&mut self, api: &str, version: i16, correlation: i32) -> Result<Value> {
        let frame = match self.connected()?.receive()? {
            Reply::Frame(frame) => frame,
            Reply::Closed => {
                self.connection = None;
                return Ok(json!({ "closed": true }));
            }
            Reply::Silence => {
                self.connection = None;
                return Ok(json!({ "silence": true }));
            }
        };
        if api.is_empty() {
            return Ok(json!({ "frame": codec::to_hex(&frame) }));
        }

        let response = self.layouts.response(api)?;
        // An ApiVersions response has the oldest header in every version (KIP-511).
        let flexible = response.flexible.contains(version) && api != "ApiVersions";
        // The header is the correlation ID and, if flexible, an empty list of tagged fields.
        let header_bytes = if flexible { 5 } else { 4 };
        let Some((header, body)) = frame.split_at_checked(header_bytes) else {
            bail!("a reply of {} bytes", frame.len());
        };
        if header[..4] != correlation.to_be_bytes() {
            return Ok(json!({ "correlation": codec::to_hex(&header[..4]), "due": correlation }));
        }

        Ok(match codec::decode(response, version, body) {
            Ok(tree) => tree,
            // The response to an unsupported version of ApiVersions has version 0.
            Err(_) if api == "ApiVersions" => codec::decode(response, 0, body)?,
            Err(error) => json!({
                "undecodable": format!("{error:#}"), "bytes": codec::to_hex(body),
            }),
        })
    }
}

/// `$hex16:NAME$` within hex digits becomes the name in hex, with its length in 16 bits before it.
fn expand_hex_names(text: &str) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some((before, tail)) = rest.split_once("$hex16:") {
        let (name, after) = tail.split_once('$').unwrap_or((tail, ""));
        let hex = codec::to_hex(name.as_bytes());
        out = format!("{out}{before}{:04x}{hex}", name.len());
        rest = after;
    }
    out + rest
}

fn exchange(call: &Call, reply: Value) -> Exchange {
    let client = call.client.as_ref().map_or_else(String::new, |id| format!(" by {id}"));
    Exchange {
        request: format!("{} {}{client} {}", call.api, call.version, shortened(&call.body)),
        api: call.api.clone(),
        reply,
    }
}

/// Returns a request's text for the recording, or its length and checksum if it is long.
fn shortened(body: &Value) -> String {
    let text = body.to_string();
    if text.len() > 600 {
        let crc = crate::batch::crc32c(text.as_bytes());
        format!("{{{} characters, crc {crc:08x}}}", text.len())
    } else {
        text
    }
}
