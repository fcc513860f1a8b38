//! Renders the metrics that clients have pushed.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;

use super::metrics::{COUNTER, Family, GAUGE, Label, UserNames, write_header};
use crate::telemetry::series::{OWN_LABELS, Series, format_number};
use crate::telemetry::subscriptions::Identity;

/// Appends the series of all clients, grouped by name.
pub(super) fn write(out: &mut String, clients: &[(Arc<Identity>, Arc<Series>)], users: UserNames) {
    let mut families: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for (identity, series) in clients {
        for ((name, labels), sample) in series.iter() {
            families.entry(name).or_default().push((identity, labels, sample));
        }
    }

    for (name, samples) in families {
        let is_counter = samples.iter().all(|(.., sample)| sample.is_counter);
        let kind = if is_counter { COUNTER } else { GAUGE };
        write_header(out, &Family::new(name, kind, "A metric that clients have pushed."));

        for (identity, labels, sample) in samples {
            out.push_str(name);
            write_labels(out, identity, labels, users);
            let _ = writeln!(out, " {}", format_number(sample.value));
        }
    }
}

/// Appends, in braces, the labels that identify the client and then those that it has pushed.
fn write_labels(
    out: &mut String,
    identity: &Identity,
    pushed: &[(String, String)],
    users: UserNames,
) {
    let [client_id, instance, software, ..] = identity.fields.each_ref().map(String::as_str);
    let user = users.label(&identity.user);
    let own = OWN_LABELS.into_iter().zip([client_id, instance, software, user]);
    let pushed = pushed.iter().map(|(key, value)| (key.as_str(), value.as_str()));

    for (index, (key, value)) in own.chain(pushed).enumerate() {
        let separator = if index == 0 { '{' } else { ',' };
        let _ = write!(out, "{separator}{key}=\"{}\"", Label(value));
    }
    out.push('}');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hidden_user_has_an_empty_label() {
        let identity = Identity { user: "alice".to_owned(), ..Identity::default() };
        for (users, label) in
            [(UserNames::Shown, "user=\"alice\""), (UserNames::Hidden, "user=\"\"")]
        {
            let mut out = String::new();
            write_labels(&mut out, &identity, &[], users);
            assert!(out.contains(label), "{out}");
        }
    }
}
