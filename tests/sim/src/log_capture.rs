//! Collects the log events of simulated shards, so that they appear in the trace of a run.

use std::cell::RefCell;
use std::sync::Once;

use millrace_logging::Record;
use tracing::level_filters::LevelFilter;
use tracing::{Event, Subscriber};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};

thread_local! {
    /// The events of the [`capture`] call on this thread. A run never leaves its thread.
    static CAPTURED: RefCell<Option<Vec<Record>>> = const { RefCell::new(None) };
}

struct Capture;

impl<S: Subscriber> Layer<S> for Capture {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        CAPTURED.with_borrow_mut(|captured| {
            if let Some(records) = captured {
                records.push(Record::of(event));
            }
        });
    }
}

/// Runs `step` and returns the events of level `INFO` and above that it logged.
pub(crate) fn capture(step: impl FnOnce()) -> Vec<Record> {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let subscriber = tracing_subscriber::registry().with(LevelFilter::INFO).with(Capture);
        tracing::subscriber::set_global_default(subscriber).expect("no other subscriber is set");
    });

    CAPTURED.set(Some(Vec::new()));
    step();
    CAPTURED.take().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_events_of_the_step_are_returned() {
        assert_eq!(capture(|| tracing::debug!("too detailed")), []);

        tracing::warn!("outside a step");
        let records =
            capture(|| tracing::warn!(target: "t", partition = "a-0", offset = 3, "lost"));

        let lines: Vec<_> = records.iter().map(Record::to_string).collect();
        assert_eq!(lines, ["WARN  t: a-0: lost offset=3"]);
    }
}
