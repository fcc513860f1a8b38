//! Renders the metrics that clients have pushed.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_shard::telemetry::series::{OWN_LABELS, Series, format_number};
use millrace_shard::telemetry::subscriptions::Identity;

use super::exposition::Exposition;
use super::metrics::{COUNTER, Family, GAUGE, UserNames};

/// Appends the series of all clients, grouped by name.
pub(super) fn write(
    out: &mut Exposition,
    clients: &[(Arc<Identity>, Arc<Series>)],
    users: UserNames,
) {
    let mut families: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for (identity, series) in clients {
        for ((name, labels), sample) in series.iter() {
            families.entry(name).or_default().push((identity, labels, sample));
        }
    }

    for (name, samples) in families {
        let is_counter = samples.iter().all(|(.., sample)| sample.is_counter);
        let kind = if is_counter { COUNTER } else { GAUGE };
        out.begin(&Family::new(name, kind, "A metric that clients have pushed."));

        for (identity, pushed, sample) in samples {
            out.sample(&labels(identity, pushed, users), format_number(sample.value));
        }
    }
}

/// Returns the labels that identify the client, and then those that it has pushed.
fn labels<'a>(
    identity: &'a Identity,
    pushed: &'a [(String, String)],
    users: UserNames,
) -> Vec<(&'a str, &'a str)> {
    let [client_id, instance, software, ..] = identity.fields.each_ref().map(String::as_str);
    let user = users.label(&identity.user);
    let own = OWN_LABELS.into_iter().zip([client_id, instance, software, user]);
    let pushed = pushed.iter().map(|(key, value)| (key.as_str(), value.as_str()));
    own.chain(pushed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hidden_user_has_an_empty_label() {
        let identity = Identity { user: "alice".to_owned(), ..Identity::default() };
        for (users, user) in [(UserNames::Shown, "alice"), (UserNames::Hidden, "")] {
            let labels = labels(&identity, &[], users);
            assert!(labels.contains(&("user", user)), "{labels:?}");
        }
    }
}
