//! Builds the valid requests of one client, from a script and from the responses so far.
//!
//! A boundary value reaches deep into the broker only if the rest of its request is valid.

use std::collections::BTreeMap;

use millrace_codegen::schema::{Field, Type};
use millrace_engine::{BatchBuilder, BatchFlags, BatchSpec, ProducerId, ProducerStamp};
use millrace_net::ApiKey;
use millrace_net::header::request_frame;
use millrace_net::messages::describe_quorum::DescribeQuorumRequest;
use millrace_net::subscription::write_assignment;
use millrace_replication::{BrokerId, Image};
use millrace_wire::{Uuid, Writer};
use millrace_world::Rng;

use super::message::{Layout, Value};
use super::scripts::Step;
use super::values::{boundary_text, pick};
use crate::cluster::tier::EARLY_MS;

/// The fields whose values a client takes from a response and uses in later requests.
const LEARNED: &str = "member_id member_epoch producer_id producer_epoch session_id hmac \
    client_instance_id subscription_id broker_epoch first_offset last_offset cluster_id";

pub(super) struct Session {
    variables: BTreeMap<&'static str, Value>,
    sequence: i32,
    rng: Rng,
}

/// What a request is built from.
#[derive(Clone, Copy)]
pub(super) struct Template<'a> {
    pub step: &'a Step,
    pub layout: Layout,
    pub image: &'a Image,
    /// A field that must be present, even if the script omits it or what contains it.
    pub target: Option<&'static Field>,
}

impl Session {
    /// Creates a session with fresh random names, which fill in the fields of its requests.
    pub(super) fn new(mut rng: Rng, topic: &str) -> Self {
        let id = Uuid(u128::from(rng.word()) << 32);
        let mut session = Self { variables: BTreeMap::new(), sequence: 0, rng };

        for name in ["client_id", "group_id", "member_id", "transactional_id"] {
            session.set(name, Value::Text(id.to_string()));
        }
        session.set("new_topic", Value::Text(format!("t{}", id.0 >> 64)));
        session.set("topic", Value::Text(topic.to_owned()));
        session.set("directory", Value::Uuid(id));
        session.set("group_instance_id", Value::Null);
        session.set("auth_bytes", Value::Bytes(b"\0sim\0sim".to_vec()));
        session
    }

    /// Gives the client boundary values as some of the names that all its requests have.
    pub(super) fn take_boundary_names(&mut self) {
        for name in ["client_id", "group_id", "member_id", "transactional_id", "group_instance_id"]
        {
            if self.rng.chance_per_mille(150) {
                let current = self.text(name).to_owned();
                let text = boundary_text(&mut self.rng, &current);
                self.set(name, Value::Text(text));
            }
        }
    }

    pub(super) fn set(&mut self, name: &'static str, value: Value) {
        self.variables.insert(name, value);
    }

    pub(super) fn text(&self, name: &str) -> &str {
        if let Some(Value::Text(text)) = self.variables.get(name) { text } else { "" }
    }

    fn number(&self, name: &str) -> Option<i64> {
        if let Some(Value::Int(number)) = self.variables.get(name) { Some(*number) } else { None }
    }

    /// Updates the variables from a successful response.
    pub(super) fn learn(&mut self, key: ApiKey, response: &mut Value) {
        if key == ApiKey::Produce {
            self.sequence += 1;
        } else if matches!(key, ApiKey::ShareFetch | ApiKey::ShareAcknowledge) {
            let epoch = self.number("share_session_epoch").unwrap_or(0);
            self.set("share_session_epoch", Value::Int(epoch + 1));
        }

        let mut has_topic = false;
        response.visit(&mut |field, value| match (key, field.name.as_str()) {
            _ if matches!(value, Value::Null) => {}
            // The names of the topic's settings follow its own.
            (ApiKey::CreateTopics, "name") if !has_topic => {
                has_topic = true;
                self.set("topic", value.clone());
            }
            (ApiKey::DescribeQuorum, name @ ("leader_epoch" | "leader_id")) => {
                self.set(name, value.clone());
            }
            (_, "generation_id") => self.set("member_epoch", value.clone()),
            // The producer ids in this response may belong to other clients.
            (ApiKey::ListTransactions, _) => {}
            (_, name) if LEARNED.split(' ').any(|learned| learned == name) => {
                self.set(name, value.clone());
            }
            _ => {}
        });
    }

    pub(super) fn request(&mut self, template: Template<'_>) -> Value {
        // Epoch 0 opens a new share session, so the count restarts.
        if template.step.values.get("share_session_epoch") == Some(&"0") {
            self.set("share_session_epoch", Value::Int(0));
        }
        self.value(template, "", &template.layout.request(), "")
    }

    /// Builds a field from one of the script's choices, else from a variable, else its default.
    fn field(&mut self, template: Template<'_>, parent: &str, field: &'static Field) -> Value {
        let Template { step, layout, .. } = template;
        let name = field.name.as_str();
        let scripted = step.values.get(&*format!("{parent}.{name}")).or(step.values.get(name));
        let text = match scripted {
            Some(choices) => pick(&mut self.rng, &choices.split('|').collect::<Vec<_>>()),
            None => match self.variable(template, name) {
                Some(value) => return value,
                None => field.default.as_deref().unwrap_or_default(),
            },
        };

        if !["null", "[]"].contains(&text) {
            return self.value(template, name, &field.kind, text);
        }

        // The field would be null or empty, but the mutation's target must be present.
        let mut contained = layout.nested_fields(&field.kind).into_iter().chain([field]);
        if template.target.is_some_and(|target| contained.any(|inner| std::ptr::eq(inner, target)))
        {
            self.value(template, name, &field.kind, "")
        } else if text == "null"
            && field.nullable_versions.is_some_and(|versions| versions.contains(layout.version))
        {
            Value::Null
        } else {
            Value::List(Vec::new())
        }
    }

    /// Converts a script's literal or `$variable` to the type `kind`. An array gets one element.
    fn value(&mut self, template: Template<'_>, name: &str, kind: &Type, text: &str) -> Value {
        let variable = text.strip_prefix('$').and_then(|name| self.variable(template, name));
        match (kind, variable) {
            (_, Some(list @ Value::List(_))) => list,
            (Type::Array(inner), _) => Value::List(vec![self.value(template, name, inner, text)]),
            (Type::Struct(_), _) => {
                let fields = template.layout.fields(kind);
                Value::Struct(
                    fields.map(|field| (field, self.field(template, name, field))).collect(),
                )
            }
            (_, Some(value)) => value,
            (Type::Text, None) => Value::Text(text.to_owned()),
            (Type::Bytes, None) => Value::Bytes(text.into()),
            (Type::Fixed("uuid"), None) => Value::Uuid(Uuid(text.parse().unwrap_or(0))),
            (Type::Fixed("f64"), None) => Value::Float(text.parse().unwrap_or(0.0)),
            (Type::Fixed(_), None) => Value::Int(text.parse().unwrap_or((text == "true").into())),
        }
    }

    /// Returns a stored variable, or one that follows from the state of the cluster.
    fn variable(&self, template: Template<'_>, name: &str) -> Option<Value> {
        let image = template.image;
        let topic = self.text("topic");
        let partition = image.partition(topic, 0);

        Some(match name {
            "nodes" => Value::Int(image.live_brokers().count() as i64),
            "topic_id" => Value::Uuid(image.topic(topic)?.id),
            "leader" => Value::Int(partition?.leader.0.into()),
            "leader_registration" => Value::Int(image.broker(partition?.leader)?.epoch),
            "partition_leader_epoch" => Value::Int(partition?.leader_epoch.into()),
            "partition_epoch" => Value::Int(partition?.partition_epoch.into()),
            "features" => features(template)?,
            "share_key" => Value::Text(format!("group:{}:0", Uuid(7))),
            "records" | "transactional_records" => {
                let is_transactional = name == "transactional_records";
                self.batch(is_transactional)
            }
            "metadata" => subscription(topic),
            "assignment" => Value::Bytes(write_assignment(0, &[(topic, vec![0])]).to_vec()),
            "request_data" => {
                let frame = request_frame(&DescribeQuorumRequest::default(), 0, 0, None);
                // An embedded request has no length prefix.
                Value::Bytes(frame[4..].to_vec())
            }
            _ => self.variables.get(name)?.clone(),
        })
    }

    fn batch(&self, transactional: bool) -> Value {
        let producer = self.number("producer_id").map(|id| ProducerStamp {
            id: ProducerId(id),
            epoch: self
                .number("producer_epoch")
                .and_then(|epoch| epoch.try_into().ok())
                .unwrap_or(0),
            base_sequence: self.sequence,
        });
        let mut builder = BatchBuilder::new(BatchSpec {
            flags: BatchFlags { transactional, ..BatchFlags::default() },
            producer: producer.unwrap_or_default(),
            ..BatchSpec::default()
        });
        builder.append(EARLY_MS, Some(b"key"), Some(b"value"), &[]);
        Value::Bytes(builder.build().expect("it is not compressed").into())
    }
}

/// Encodes a consumer's subscription in version 0.
fn subscription(topic: &str) -> Value {
    let mut writer = Writer::new();
    writer.i16(0);
    writer.array_count(Some(1));
    writer.nullable_string(Some(topic));
    writer.nullable_bytes(None);
    Value::Bytes(writer.into_vec())
}

/// Returns the features of the first broker, for a registration.
fn features(template: Template<'_>) -> Option<Value> {
    let Template { layout, image, .. } = template;
    let list = layout.fields(&layout.request()).find(|field| field.name == "features")?;
    let features = image.broker(BrokerId(1))?.features.iter().map(|feature| {
        // These are the name, and the lowest and the highest supported version.
        let values = [Value::Text(feature.name.clone()), Value::Int(0), Value::Int(99)];
        Value::Struct(layout.fields(&list.kind).zip(values).collect())
    });
    Some(Value::List(features.collect()))
}
