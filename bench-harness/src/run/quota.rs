//! Limits the target's CPU time during the load.

use anyhow::Result;
use millrace_load::plan::Plan;

use super::jvm::{COMPILER_SHARE_MAX, compiler_ns};
use super::result::{State, Verdict};
use super::target::Target;
use crate::cgroup::Cgroup;

/// A CPU quota, which applies until this is dropped.
pub(super) struct Quota {
    cgroup: Cgroup,
    pid: u32,
    compiler_ns: u64,
}

impl Quota {
    /// Applies the plan's quota, if it has one.
    pub(super) fn apply(target: &Target, plan: &Plan) -> Result<Option<Self>> {
        let Some((cores, server)) = plan.cpu_quota.zip(target.managed.as_ref()) else {
            return Ok(None);
        };
        let cgroup = Cgroup::cpu()?;
        let pid = server.pid();
        cgroup.add(pid)?;
        cgroup.set_quota(Some(cores))?;
        Ok(Some(Self { cgroup, pid, compiler_ns: compiler_ns(pid) }))
    }

    /// Removes the quota. For a JVM, it checks that little of the quota went into compiling.
    pub(super) fn finish(self) -> Option<Verdict> {
        // A target without compiler time is not a JVM.
        if self.compiler_ns == 0 {
            return None;
        }

        let compiler_s = compiler_ns(self.pid).saturating_sub(self.compiler_ns) as f64 / 1e9;
        let share = compiler_s / self.cgroup.usage().ok()?.cpu_s.max(1e-9);
        let (state, advice) = if share <= COMPILER_SHARE_MAX {
            (State::Passed, "")
        } else {
            (State::Failed, ", so its capacity is understated; add --warmup rounds")
        };
        let explanation = format!(
            "the JIT compiler took {:.0} % of the target's CPU time{advice}",
            share * 100.0
        );
        Some(Verdict { check: "warm-up".to_owned(), state, explanation })
    }
}
