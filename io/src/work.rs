//! CPU-bound work that is too slow to run in a shard's event loop.

use std::any::Any;
use std::fmt;

/// The payload of [`crate::Op::Compute`]: a pure function and its input.
///
/// A driver runs it on a background thread. The simulator runs it when the operation takes effect.
/// The result is returned type-erased in [`crate::Completion::Computed`], and only the submitter
/// knows its type.
pub struct Work {
    run: Box<dyn FnOnce() -> Computed + Send>,
    class: WorkClass,
}

/// Selects the queue of an [`crate::Op::ComputeOffloaded`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkClass {
    /// Work for a request, whose cost the client may control.
    Request,
    /// A step of the handshake of an accepted connection, which may come from another node. It never
    /// waits for requests.
    IncomingHandshake,
    /// A step of a handshake that this node has started. It runs before the incoming ones.
    OutgoingHandshake,
}

/// The type-erased result of a [`Work`].
pub struct Computed(Box<dyn Any + Send>);

impl Work {
    /// Creates work that calls `run(input)`. `run` is a function pointer, so it captures no state.
    pub fn new<I: Send + 'static, O: Send + 'static>(input: I, run: fn(I) -> O) -> Self {
        Self { run: Box::new(move || Computed(Box::new(run(input)))), class: WorkClass::Request }
    }

    /// Replaces the class, which is [`WorkClass::Request`] by default.
    #[must_use]
    pub fn with_class(self, class: WorkClass) -> Self {
        Self { class, ..self }
    }

    /// Returns the class.
    pub const fn class(&self) -> WorkClass {
        self.class
    }

    /// Runs the function on the calling thread. Only drivers call this.
    pub fn run(self) -> Computed {
        (self.run)()
    }
}

impl Computed {
    /// Returns the result if it has type `O`.
    pub fn take<O: 'static>(self) -> Option<O> {
        self.0.downcast().ok().map(|value| *value)
    }
}

impl fmt::Debug for Work {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Work")
    }
}

impl fmt::Debug for Computed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Computed")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_downcasts_only_to_its_own_type() {
        let work = || Work::new(vec![1_u8, 2, 3], |bytes| bytes.len());
        assert_eq!(work().run().take::<usize>(), Some(3));
        assert_eq!(work().run().take::<u8>(), None);
    }
}
