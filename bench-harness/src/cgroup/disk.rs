//! Limits the rate at which a node writes to its disk.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use super::{Cgroup, Member, hierarchy_of};
use crate::machine::hardware::block_directory;

/// A limit, which ends when it is dropped.
#[derive(Debug)]
pub(crate) struct DiskLimit {
    /// The control file, and the line that removes the limit from it.
    file: PathBuf,
    release: String,
    /// The separate group that cgroup v1 needs.
    _group: Option<Cgroup>,
}

impl DiskLimit {
    /// Limits the writes of `node`, which this process has started, to the disk that holds `dir`.
    pub(crate) fn apply(node: &Cgroup, dir: &Path, bytes_per_s: u32) -> Result<Self> {
        let disk = disk_of(dir)?;
        let member = &node.members[0];
        if member.hierarchy.is_v2 {
            member
                .write("io.max", &format!("{disk} wbps={bytes_per_s}"))
                .context("a disk limit needs the io controller")?;
            let release = format!("{disk} wbps=max");
            return Ok(Self { file: member.path.join("io.max"), release, _group: None });
        }

        let name = "blkio.throttle.write_bps_device";
        let member = Member::create(&hierarchy_of("blkio")?, "blkio")?;
        member.write(name, &format!("{disk} {bytes_per_s}"))?;
        let file = member.path.join(name);

        // In v1, a write counts against the process that syncs it, so this one joins the node.
        let group = Cgroup { members: vec![member] };
        group.add(std::process::id())?;
        Ok(Self { file, release: format!("{disk} 0"), _group: Some(group) })
    }
}

impl Drop for DiskLimit {
    fn drop(&mut self) {
        let _released = fs::write(&self.file, &self.release);
    }
}

/// Returns `MAJOR:MINOR` of the whole disk that holds `dir`, because a partition takes no limit.
fn disk_of(dir: &Path) -> Result<String> {
    let block = block_directory(dir.metadata()?.dev());
    let file = if block.join("partition").exists() { "../dev" } else { "dev" };
    let number = fs::read_to_string(block.join(file))
        .context("a disk limit needs a --dir on a block device")?;
    Ok(number.trim().to_owned())
}
