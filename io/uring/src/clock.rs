//! The clock that the drivers read on the hot path.
//!
//! A turn needs monotonic time and wall-clock time. Both are computed from one reading of the CPU's
//! time stamp counter (TSC), taken through `quanta`, instead of two calls to `clock_gettime`.
//!
//! The counter only interpolates. The first reading after [`WINDOW_NS`] has passed reads the kernel's
//! clocks again, so calibration error and NTP adjustments cannot accumulate, and a step of the wall
//! clock is seen within one window. All threads share one [`Anchor`], so monotonic time never goes
//! backwards, also when a shard's turns run on different threads.
//!
//! The kernel's clocks are used directly until calibration has finished, and permanently if the
//! kernel does not use the TSC as its clock source or the calibration is inaccurate.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, Once, OnceLock, PoisonError};
use std::thread;
use std::time::Duration;

use crossbeam_utils::CachePadded;
use millrace_io::{Mono, Now, WallMs};

use crate::sys;

/// How long the counter is trusted after a reading of the kernel's clocks.
const WINDOW_NS: u64 = 1_000_000;
/// The kernel selects `tsc` here only after it has checked that the counters of all CPUs agree.
const CLOCK_SOURCE: &str = "/sys/devices/system/clocksource/clocksource0/current_clocksource";
/// How long a calibrated counter is compared with the kernel's clock before it is used.
const CHECK_TIME: Duration = Duration::from_millis(100);

static COUNTER: OnceLock<quanta::Clock> = OnceLock::new();
static ANCHOR: CachePadded<Anchor> = CachePadded::new(Anchor::new());

/// Starts calibration, once per process. It spins for up to 200 ms, so it runs on a thread of idle
/// priority that nothing waits for.
pub(crate) fn calibrate_in_background() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        // If the thread cannot be started, the kernel's clocks stay in use.
        let _detached = thread::Builder::new().name("millrace-clock".to_owned()).spawn(|| {
            drop(sys::become_idle());
            if let Some(counter) = calibrate() {
                COUNTER.get_or_init(|| counter);
            }
        });
    });
}

/// Returns a calibrated counter, or `None` if the TSC must not be used.
fn calibrate() -> Option<quanta::Clock> {
    let source = std::fs::read_to_string(CLOCK_SOURCE).ok()?;
    if !cfg!(target_arch = "x86_64") || source.trim() != "tsc" {
        return None;
    }

    let counter = quanta::Clock::new();
    // Preemption during calibration can give a wrong rate, which quanta does not detect.
    let counter_start_ns = read(&counter);
    let kernel_start = sys::mono();
    thread::sleep(CHECK_TIME);
    let counted_ns = read(&counter).saturating_sub(counter_start_ns);
    let elapsed_ns = sys::mono().since(kernel_start);

    let error_ns = counted_ns.abs_diff(elapsed_ns);
    // The two clocks must agree to within 0.1%.
    (error_ns <= elapsed_ns / 1000).then_some(counter)
}

/// Returns monotonic time. It follows `CLOCK_MONOTONIC`, normally to within a microsecond.
pub(crate) fn mono() -> Mono {
    COUNTER.get().map_or_else(sys::mono, interpolate)
}

/// Returns monotonic time and wall-clock time.
pub(crate) fn now() -> Now {
    COUNTER.get().map_or_else(sys::now, |counter| ANCHOR.with_wall(interpolate(counter)))
}

fn interpolate(counter: &quanta::Clock) -> Mono {
    let kernel = || (sys::mono().0, sys::clock(libc::CLOCK_REALTIME));
    Mono(ANCHOR.mono_ns(|| read(counter), kernel))
}

/// Returns the counter in nanoseconds since an arbitrary origin.
fn read(counter: &quanta::Clock) -> u64 {
    // Without the fence, the CPU may read the counter before an earlier load has completed. The
    // result could then be older than a time that this thread has just received from another.
    #[cfg(target_arch = "x86_64")]
    // SAFETY: LFENCE belongs to SSE2, which every x86-64 CPU has, and it accesses no memory.
    unsafe {
        std::arch::x86_64::_mm_lfence();
    }
    counter.delta_as_nanos(0, counter.raw())
}

/// The relation between the counter and the kernel's clocks during the current window.
struct Anchor {
    /// The monotonic time at which the window ends.
    end_ns: AtomicU64,
    /// Monotonic time minus the counter, wrapping.
    mono_offset_ns: AtomicU64,
    /// Wall-clock time minus monotonic time, wrapping.
    wall_offset_ns: AtomicU64,
    /// Held while a new window is started.
    renewal: Mutex<()>,
}

impl Anchor {
    const fn new() -> Self {
        Self {
            end_ns: AtomicU64::new(0),
            mono_offset_ns: AtomicU64::new(0),
            wall_offset_ns: AtomicU64::new(0),
            renewal: Mutex::new(()),
        }
    }

    /// Returns monotonic time. `kernel` returns monotonic and wall-clock time in nanoseconds.
    fn mono_ns(&self, counter: impl Fn() -> u64, kernel: impl FnOnce() -> (u64, u64)) -> u64 {
        self.within_window(&counter).unwrap_or_else(|| self.renew(&counter, kernel))
    }

    /// Returns the interpolated time if it is inside the window. A counter that was reset, as by a
    /// suspend, is outside it too. So is a time computed from the old end and the new offset during
    /// a renewal, because a window never starts before the previous one has ended.
    fn within_window(&self, counter: &impl Fn() -> u64) -> Option<u64> {
        let end_ns = self.end_ns.load(Ordering::Acquire);
        let offset_ns = self.mono_offset_ns.load(Ordering::Acquire);
        let time_ns = counter().wrapping_add(offset_ns);
        (end_ns.saturating_sub(WINDOW_NS)..end_ns).contains(&time_ns).then_some(time_ns)
    }

    /// Starts the next window from the kernel's clocks, unless another thread has just done so.
    #[cold]
    fn renew(&self, counter: &impl Fn() -> u64, kernel: impl FnOnce() -> (u64, u64)) -> u64 {
        let _renewal = self.renewal.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(time_ns) = self.within_window(counter) {
            return time_ns;
        }

        // The counter is read first. Preemption between the two readings then shortens the window,
        // which limits the error to one window.
        let counter_ns = counter();
        let (mono_ns, wall_ns) = kernel();
        let end_ns = self.end_ns.load(Ordering::Relaxed);
        if mono_ns < end_ns {
            // The counter ran fast. Time stands still until the kernel's clock has caught up.
            return end_ns;
        }

        self.wall_offset_ns.store(wall_ns.wrapping_sub(mono_ns), Ordering::Relaxed);
        self.mono_offset_ns.store(mono_ns.wrapping_sub(counter_ns), Ordering::Release);
        self.end_ns.store(mono_ns + WINDOW_NS, Ordering::Release);
        mono_ns
    }

    fn with_wall(&self, mono: Mono) -> Now {
        let wall_ns = mono.0.wrapping_add(self.wall_offset_ns.load(Ordering::Relaxed));
        Now { mono, wall: WallMs((wall_ns / 1_000_000).cast_signed()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOOT_NS: u64 = 5_000_000_000;

    #[test]
    fn a_counter_with_a_wrong_rate_neither_drifts_nor_goes_backwards() {
        for percent in [95, 100, 105] {
            let anchor = Anchor::new();
            let mut last = 0;
            let mut renewals = 0;
            for true_ns in (BOOT_NS..2 * BOOT_NS).step_by(70_000) {
                let kernel = || {
                    renewals += 1;
                    (true_ns, 0)
                };
                let time_ns = anchor.mono_ns(|| true_ns / 100 * percent, kernel);
                assert!(time_ns >= last && time_ns.abs_diff(true_ns) <= WINDOW_NS / 15);
                last = time_ns;
            }
            assert!(renewals <= 2 * BOOT_NS / WINDOW_NS, "{renewals}");
        }
    }

    #[test]
    fn a_counter_that_is_reset_does_not_move_time_backwards() {
        let anchor = Anchor::new();
        assert_eq!(anchor.mono_ns(|| 9_000_000, || (BOOT_NS, 0)), BOOT_NS);
        assert_eq!(anchor.mono_ns(|| 9_000_500, || unreachable!()), BOOT_NS + 500);
        // After the reset, time stays at the window's end until the kernel's clock has passed it.
        assert_eq!(anchor.mono_ns(|| 0, || (BOOT_NS + 600, 0)), BOOT_NS + WINDOW_NS);
        assert_eq!(anchor.mono_ns(|| 10, || (2 * BOOT_NS, 0)), 2 * BOOT_NS);
        assert_eq!(anchor.mono_ns(|| 17, || unreachable!()), 2 * BOOT_NS + 7);
    }

    #[test]
    fn a_step_of_the_wall_clock_is_seen_in_the_next_window() {
        let anchor = Anchor::new();
        let wall_ms = |ns: u64, wall_ms: u64| {
            let mono = anchor.mono_ns(|| ns, || (BOOT_NS + ns, wall_ms * 1_000_000));
            anchor.with_wall(Mono(mono)).wall.0
        };
        assert_eq!([wall_ms(0, 9_000), wall_ms(5, 20), wall_ms(WINDOW_NS, 21)], [9_000, 9_000, 21]);
    }

    #[test]
    fn time_never_goes_backwards_across_threads() {
        let counter = calibrate();
        let latest = AtomicU64::new(0);
        let check = || {
            for _ in 0..1_000_000 {
                let seen = latest.load(Ordering::Acquire);
                let time = counter.as_ref().map_or_else(sys::mono, interpolate);
                assert!(time.0 >= seen, "{} ns backwards", seen - time.0);
                latest.fetch_max(time.0, Ordering::Release);
            }
        };
        thread::scope(|scope| (0..3).for_each(|_| drop(scope.spawn(check))));
    }
}
