//! Spreads the work of a request with many items over several turns.
//!
//! The first slice runs at once, so a small request never waits. After that, the shard runs one slice
//! per turn, of one request after the other. The image may change between two slices.

use millrace_io::slab::Key;
use millrace_net::Message;
use millrace_wire::{TooLong, Writer};

use crate::api::Handler;
use crate::api::requests::{Pending, Then};
use crate::network::ReplyTo;

/// The work of one slice. One unit is about the work of one request to a partition.
pub(super) const SLICE_WORK: usize = 2_048;
/// The work of resolving all settings of a topic.
pub(super) const SETTINGS_WORK: usize = 32;
/// The work of authorizing a topic and looking it up.
pub(super) const TOPIC_WORK: usize = 4;

impl Handler<'_> {
    /// Calls `each` for every item, and then `then`. `each` returns the work that it has done.
    pub(super) fn in_slices<T, S: Send + 'static>(
        &mut self,
        to: &ReplyTo,
        mut items: impl Iterator<Item = T> + Send + 'static,
        mut state: S,
        mut each: impl FnMut(&mut Handler<'_>, &ReplyTo, &mut S, T) -> usize + Send + 'static,
        then: impl Then<S>,
    ) {
        let mut work = 0;
        while work < SLICE_WORK {
            let Some(item) = items.next() else { return then(self, to, state) };
            work += each(self, to, &mut state, item);
        }

        let rest = move |handler: &mut Handler<'_>, to: &ReplyTo, ()| {
            handler.in_slices(to, items, state, each, then);
        };
        let key = self.park(to, Pending::Slice(Box::new(*to), Box::new(rest)));
        self.queue_slice(key);
    }

    /// Lets a parked request continue in a later turn.
    /// Only the first request of the queue has a deadline.
    pub(super) fn queue_slice(&mut self, key: Key) {
        if self.api.slices.is_empty() {
            self.set_deadline(self.cx.now.mono.next_turn(), key);
        }
        self.api.slices.push_back(key);
        self.cx.sliced_requests += 1;
    }

    /// Runs the next slice of the request at the front of the queue.
    pub(super) fn on_slice_due(&mut self, key: Key) {
        let front = self.api.slices.pop_front();
        self.cx.sliced_requests -= 1;
        debug_assert_eq!(front, Some(key), "only the first request has a deadline");
        if let Some(&next) = self.api.slices.front() {
            self.set_deadline(self.cx.now.mono.next_turn(), next);
        }

        if matches!(self.api.requests.get(key), Some(Pending::Gather(_))) {
            self.send_gather_slice(key);
        } else if let Some(Pending::Slice(to, rest)) = self.api.requests.remove(key) {
            rest(self, &to, ());
        }
    }

    /// Responds with one entry per item, each of which lists a resource's settings. The response must
    /// consist of a throttle time and an array. `describe` returns it for a single item.
    ///
    /// An entry is encoded as soon as it is built, because it then takes far less memory.
    pub(super) fn reply_with_settings<T: Send + 'static, M: Message>(
        &mut self,
        to: &ReplyTo,
        is_flexible: bool,
        items: Vec<T>,
        describe: impl Fn(&Handler<'_>, &ReplyTo, T) -> M + Send + 'static,
    ) {
        // An entry is cut out of a response that has no other. The throttle time and the array's
        // length precede it, and the empty tagged fields follow it.
        let (head_bytes, tail_bytes) = if is_flexible { (4 + 1, 1) } else { (4 + 4, 0) };
        let mut body = Writer::new();
        let throttle_time_ms = 0;
        body.i32(throttle_time_ms);
        if is_flexible {
            body.compact_array_count(Some(items.len()));
        } else {
            body.array_count(Some(items.len()));
        }

        self.in_slices(
            to,
            items.into_iter(),
            Ok::<Writer, TooLong>(body),
            move |handler, to, encoded, item| {
                // After an encoding error, the remaining items are skipped at the minimum cost.
                let Ok(body) = encoded else { return 1 };
                let response = describe(handler, to, item);
                handler.cx.counters.errors.add_all(&response, to.version);

                let mut single = Writer::new();
                response.encode(&mut single, to.version);
                match single.finish() {
                    Ok(single) => body.raw(&single[head_bytes..single.len() - tail_bytes]),
                    Err(error) => *encoded = Err(error),
                }
                SETTINGS_WORK
            },
            move |handler, to, encoded: Result<Writer, TooLong>| match encoded {
                Ok(body) => handler.network.reply_with(handler.cx, to, |writer, _| {
                    writer.raw(&body.into_vec());
                    if is_flexible {
                        writer.no_tagged_fields();
                    }
                }),
                Err(error) => handler.network.fail_unencodable(handler.cx, to, error),
            },
        );
    }
}
