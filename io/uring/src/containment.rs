//! Confines a panic to one thread instead of aborting the process.
//!
//! Millrace aborts on a panic, so that no shard continues with partly updated state. A computation
//! that owns all of its data leaves no such state, so the process can survive it.
//!
//! The panic hook ([`std::panic::set_hook`]) runs on the panicking thread before any unwinding or
//! abort. If that thread is running a contained computation, the hook calls its recovery function
//! and then parks the thread forever. The thread keeps everything it holds, including the standard
//! library's lock on the hook, so no code may set or take a hook afterwards.

use std::cell::Cell;
use std::panic::{set_hook, take_hook};
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{process, thread};

/// The recovery function. It runs on the panicking thread after the panic was reported. If it
/// returns false, the process aborts.
pub(crate) type Recovery = Box<dyn FnOnce() -> bool>;

thread_local! {
    /// The recovery function of the computation that is running on this thread.
    static RECOVERY: Cell<Option<Recovery>> = const { Cell::new(None) };
}

/// Whether the hook aborts after a panic that is not contained.
static ABORTS: AtomicBool = AtomicBool::new(false);

/// Makes any uncontained panic abort the process, even in a build that unwinds.
pub fn abort_on_panic() {
    ABORTS.store(true, Ordering::Relaxed);
    install();
}

/// Wraps the current panic hook, once per process. Setting another hook later disables containment.
pub(crate) fn install() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let report = take_hook();
        set_hook(Box::new(move |panic| {
            report(panic);

            let recovery = RECOVERY.take();
            if recovery.is_none() && !ABORTS.load(Ordering::Relaxed) {
                return;
            }
            if recovery.is_none_or(|recovery| !recovery()) {
                // Test builds abort here like release builds, so that they do not wait for a dead
                // thread.
                process::abort();
            }

            // The panic is contained. Returning from the hook would unwind or abort.
            loop {
                thread::park();
            }
        }));
    });
}

/// Runs `work`. If it panics and `recovery` returns true, this function never returns. [`install`] must
/// have been called.
///
/// `recovery` may take only locks that `work` does not take.
pub(crate) fn run<T>(recovery: Recovery, work: impl FnOnce() -> T) -> T {
    RECOVERY.set(Some(recovery));
    let value = work();
    RECOVERY.set(None);
    value
}
