//! The directory tree in its cached and durable states, and the journal between them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Weak};

use millrace_io::{DirEntry, IoError, WallMs};

use super::file::FileData;
use super::{EXISTS, IS_DIR, NOT_DIR, NOT_EMPTY, NOT_FOUND};
use crate::Rng;

/// An inode's number.
pub(super) type Ino = u64;

const ROOT: Ino = 0;

/// What a [`millrace_io::FileRef`] of this disk holds.
#[derive(Debug)]
pub(crate) struct Handle {
    pub(crate) ino: Ino,
    pub(super) writable: bool,
    /// The run of the process that opened the file. A later run must not use the handle.
    pub(crate) incarnation: u64,
}

#[derive(Debug)]
pub(super) enum Node {
    File(FileData),
    Dir(Dir),
}

impl Node {
    pub(super) fn empty_file() -> Self {
        Self::File(FileData::default())
    }

    pub(super) fn durable_file(content: Vec<u8>) -> Self {
        Self::File(FileData::durable(content))
    }
}

#[derive(Debug, Default)]
pub(super) struct Dir {
    cached: BTreeMap<String, Ino>,
    durable: BTreeMap<String, Ino>,
}

#[derive(Debug)]
struct Inode {
    node: Node,
    modified: WallMs,
    handles: Vec<Weak<Handle>>,
}

/// A set of directory changes that are applied atomically.
type Transaction = Vec<EntryChange>;

/// A change that points `name` in `dir` at `target`, or removes it.
#[derive(Debug)]
struct EntryChange {
    dir: Ino,
    name: String,
    target: Option<Ino>,
}

#[derive(Debug)]
pub(super) struct Tree {
    inodes: BTreeMap<Ino, Inode>,
    next_ino: Ino,
    /// The changes that are cached but not yet durable, oldest first.
    journal: Vec<Transaction>,
    /// The mount point above each directory that is not on the root filesystem.
    mounts: BTreeMap<Ino, Ino>,
}

impl Default for Tree {
    fn default() -> Self {
        let root = Inode {
            node: Node::Dir(Dir::default()),
            modified: WallMs::default(),
            handles: Vec::new(),
        };
        Self {
            inodes: BTreeMap::from([(ROOT, root)]),
            next_ino: ROOT + 1,
            journal: Vec::new(),
            mounts: BTreeMap::new(),
        }
    }
}

impl Tree {
    /// The inode at a path. Absolute and relative paths are the same: there is one root.
    pub(super) fn resolve(&self, path: &Path) -> Option<Ino> {
        let mut ino = ROOT;
        for name in names(path) {
            ino = *self.dir(ino)?.cached.get(name)?;
        }
        Some(ino)
    }

    /// The path of an inode below the root, if it has one.
    pub(super) fn path_of(&self, ino: Ino) -> Option<PathBuf> {
        if ino == ROOT {
            return Some("/".into());
        }

        let (parent, name) = self.inodes.iter().find_map(|(&parent, inode)| {
            let Node::Dir(dir) = &inode.node else { return None };
            let (name, _) = dir.cached.iter().find(|(_, target)| **target == ino)?;
            Some((parent, name))
        })?;
        Some(self.path_of(parent)?.join(name))
    }

    pub(super) fn file(&self, ino: Ino) -> Option<&FileData> {
        match &self.inodes.get(&ino)?.node {
            Node::File(file) => Some(file),
            Node::Dir(_) => None,
        }
    }

    pub(super) fn file_mut(&mut self, ino: Ino) -> &mut FileData {
        match self.inodes.get_mut(&ino).map(|inode| &mut inode.node) {
            Some(Node::File(file)) => file,
            Some(Node::Dir(_)) | None => panic!("inode {ino} is not a file"),
        }
    }

    /// Returns the data of a file that is already open.
    pub(super) fn open_file(&self, handle: &Handle) -> &FileData {
        self.file(handle.ino).expect("an open file has its inode")
    }

    /// Returns the number of descriptors that have not been dropped.
    pub(super) fn open_files(&self) -> usize {
        let handles = self.inodes.values().flat_map(|inode| &inode.handles);
        handles.filter(|handle| handle.strong_count() > 0).count()
    }

    pub(super) fn open_file_mut(&mut self, handle: &Handle) -> &mut FileData {
        self.file_mut(handle.ino)
    }

    pub(super) fn add_handle(&mut self, ino: Ino, handle: &Arc<Handle>) {
        let inode = self.inodes.get_mut(&ino).expect("opened a moment ago");
        inode.handles.retain(|handle| handle.strong_count() > 0);
        inode.handles.push(Arc::downgrade(handle));
    }

    pub(super) fn touch(&mut self, ino: Ino, now: WallMs) {
        if let Some(inode) = self.inodes.get_mut(&ino) {
            inode.modified = now;
        }
    }

    /// Puts a new node at `path`, in the place of a file that may be there.
    pub(super) fn create(&mut self, path: &Path, node: Node, now: WallMs) -> Result<Ino, IoError> {
        let dir = self.parent_of(path)?;
        let name = names(path).last().ok_or(EXISTS)?.to_owned();
        let ino = self.add(node, now);
        self.change(vec![EntryChange { dir, name, target: Some(ino) }]);
        Ok(ino)
    }

    pub(super) fn parent_of(&self, path: &Path) -> Result<Ino, IoError> {
        let parent = path.parent().unwrap_or(Path::new(""));
        let ino = self.resolve(parent).ok_or(NOT_FOUND)?;
        if self.dir(ino).is_some() { Ok(ino) } else { Err(NOT_DIR) }
    }

    /// Creates a directory and its missing ancestors.
    pub(super) fn make_dir(&mut self, path: &Path, now: WallMs) -> Result<(), IoError> {
        let mut dir = ROOT;
        for name in names(path) {
            let existing = self.dir(dir).ok_or(NOT_DIR)?.cached.get(name).copied();
            dir = existing.unwrap_or_else(|| self.add_dir(dir, name, now));
        }
        if self.dir(dir).is_some() { Ok(()) } else { Err(EXISTS) }
    }

    /// Adds an empty directory. `/disk*` is a mount point, and any other is on its parent's disk.
    fn add_dir(&mut self, parent: Ino, name: &str, now: WallMs) -> Ino {
        let ino = self.add(Node::Dir(Dir::default()), now);
        if parent == ROOT && name.starts_with("disk") {
            self.mounts.insert(ino, ino);
        } else if let Some(&mount) = self.mounts.get(&parent) {
            self.mounts.insert(ino, mount);
        }

        self.change(vec![EntryChange { dir: parent, name: name.to_owned(), target: Some(ino) }]);
        ino
    }

    pub(super) fn rename(&mut self, from: &Path, to: &Path) -> Result<(), IoError> {
        let ino = self.resolve(from).ok_or(NOT_FOUND)?;
        let from_dir = self.parent_of(from)?;
        let to_dir = self.parent_of(to)?;
        let from_name = names(from).last().ok_or(EXISTS)?.to_owned();
        let to_name = names(to).last().ok_or(EXISTS)?.to_owned();

        if let Some(target) = self.resolve(to) {
            if target == ino {
                return Ok(());
            }
            match (self.dir(ino), self.dir(target)) {
                (Some(_), None) => return Err(NOT_DIR),
                (None, Some(_)) => return Err(IS_DIR),
                (Some(_), Some(target)) if !target.cached.is_empty() => return Err(NOT_EMPTY),
                (Some(_), Some(_)) | (None, None) => {}
            }
        }

        self.change(vec![
            EntryChange { dir: from_dir, name: from_name, target: None },
            EntryChange { dir: to_dir, name: to_name, target: Some(ino) },
        ]);
        Ok(())
    }

    /// Removes up to `entries_max` entries at and below `path`, innermost first. A missing path
    /// counts as removed.
    pub(super) fn remove(&mut self, path: &Path, entries_max: usize) -> Result<(), IoError> {
        let Some(ino) = self.resolve(path) else {
            return Ok(());
        };
        let dir = self.parent_of(path)?;
        let name = names(path).last().ok_or(IS_DIR)?.to_owned();

        let mut entries = Vec::new();
        self.collect_entries(ino, &mut entries);
        entries.push((dir, name));
        for (dir, name) in entries.into_iter().take(entries_max) {
            self.change(vec![EntryChange { dir, name, target: None }]);
        }
        Ok(())
    }

    pub(super) fn entry_count(&self, path: &Path) -> usize {
        let mut entries = Vec::new();
        if let Some(ino) = self.resolve(path) {
            self.collect_entries(ino, &mut entries);
            entries.len() + 1
        } else {
            0
        }
    }

    pub(super) fn list(&self, ino: Ino) -> Option<Vec<DirEntry>> {
        let entries = self.dir(ino)?.cached.iter().map(|(name, ino)| {
            let inode = &self.inodes[ino];
            DirEntry {
                name: name.clone(),
                length: self.file(*ino).map_or(0, |file| file.content().len() as u64),
                modified_ms: inode.modified.0,
                is_dir: matches!(inode.node, Node::Dir(_)),
            }
        });
        Some(entries.collect())
    }

    pub(super) fn files(&self) -> Vec<(String, u64)> {
        let mut files = Vec::new();
        self.collect_files(ROOT, "", &mut files);
        files
    }

    /// Makes durable every change on its filesystem up to the last one in `dir`.
    pub(super) fn commit_dir(&mut self, dir: Ino) {
        let touches = |transaction: &Transaction| transaction.iter().any(|entry| entry.dir == dir);
        let count = self.journal.iter().rposition(touches).map_or(0, |last| last + 1);
        self.commit(self.mounts.get(&dir).copied(), count);
    }

    pub(super) fn commit_all(&mut self) {
        for mount in self.filesystems() {
            self.commit(mount, self.journal.len());
        }
    }

    /// Returns the mount point of each filesystem, which is `None` for the root's.
    fn filesystems(&self) -> BTreeSet<Option<Ino>> {
        self.mounts.values().copied().map(Some).chain([None]).collect()
    }

    /// Keeps a random prefix of each filesystem's journal, and resets all caches to the disk.
    pub(super) fn lose_power(&mut self, rng: &mut Rng, torn_page: u32) {
        for mount in self.filesystems() {
            let count = match rng.below(3) {
                0 => 0,
                1 => self.journal.len(),
                _ => rng.index(self.journal.len() + 1),
            };
            self.commit(mount, count);
        }

        self.journal.clear();
        for inode in self.inodes.values_mut() {
            inode.handles.clear();
            match &mut inode.node {
                Node::File(file) => file.lose_power(rng, torn_page),
                Node::Dir(dir) => dir.cached.clone_from(&dir.durable),
            }
        }
    }

    /// Drops inodes that no name, journal entry or descriptor reaches. Returns the disk bytes of
    /// those with a cached name or a descriptor.
    pub(super) fn collect_garbage(&mut self) -> u64 {
        let index = |ino: Ino| usize::try_from(ino).expect("inodes are few");
        // An inode is live with a cached name or a descriptor, and recoverable if a power loss could
        // bring it back.
        let mut live = vec![false; index(self.next_ino)];
        let mut recoverable = live.clone();
        live[index(ROOT)] = true;

        for (&ino, inode) in &self.inodes {
            live[index(ino)] |= inode.handles.iter().any(|handle| handle.strong_count() > 0);
            if let Node::Dir(dir) = &inode.node {
                dir.cached.values().for_each(|ino| live[index(*ino)] = true);
                dir.durable.values().for_each(|ino| recoverable[index(*ino)] = true);
            }
        }
        for ino in self.journal.iter().flatten().filter_map(|entry| entry.target) {
            recoverable[index(ino)] = true;
        }

        let mut bytes = 0;
        // A removed directory still references its files here, so the next collection frees them.
        self.inodes.retain(|ino, inode| {
            if let Node::File(file) = &inode.node
                && live[index(*ino)]
            {
                bytes += file.disk_bytes();
            }
            live[index(*ino)] || recoverable[index(*ino)]
        });
        bytes
    }

    fn add(&mut self, node: Node, modified: WallMs) -> Ino {
        let ino = self.next_ino;
        self.next_ino += 1;
        let handles = Vec::new();
        self.inodes.insert(ino, Inode { node, modified, handles });
        ino
    }

    /// Changes names in the cache and records that in the journal.
    fn change(&mut self, transaction: Transaction) {
        for EntryChange { dir, name, target } in &transaction {
            let entries = &mut self.dir_mut(*dir).cached;
            match target {
                Some(ino) => entries.insert(name.clone(), *ino),
                None => entries.remove(name),
            };
        }
        self.journal.push(transaction);
    }

    /// Makes a filesystem's transactions among the first `count` durable.
    fn commit(&mut self, mount: Option<Ino>, count: usize) {
        let is_on_mount =
            |transaction: &mut Transaction| self.mounts.get(&transaction[0].dir).copied() == mount;
        let transactions: Vec<_> = self.journal.extract_if(..count, is_on_mount).collect();
        for EntryChange { dir, name, target } in transactions.into_iter().flatten() {
            // The directory may have been removed and collected in the meantime.
            let Some(Node::Dir(dir)) = self.inodes.get_mut(&dir).map(|inode| &mut inode.node)
            else {
                continue;
            };
            match target {
                Some(ino) => dir.durable.insert(name, ino),
                None => dir.durable.remove(&name),
            };
        }
    }

    fn dir(&self, ino: Ino) -> Option<&Dir> {
        match &self.inodes.get(&ino)?.node {
            Node::Dir(dir) => Some(dir),
            Node::File(_) => None,
        }
    }

    fn dir_mut(&mut self, ino: Ino) -> &mut Dir {
        match self.inodes.get_mut(&ino).map(|inode| &mut inode.node) {
            Some(Node::Dir(dir)) => dir,
            Some(Node::File(_)) | None => panic!("inode {ino} is not a directory"),
        }
    }

    /// The entries below `ino`, innermost first.
    fn collect_entries(&self, ino: Ino, entries: &mut Vec<(Ino, String)>) {
        let Some(dir) = self.dir(ino) else {
            return;
        };
        for (name, &child) in &dir.cached {
            self.collect_entries(child, entries);
            entries.push((ino, name.clone()));
        }
    }

    fn collect_files(&self, ino: Ino, path: &str, files: &mut Vec<(String, u64)>) {
        match &self.inodes[&ino].node {
            Node::File(file) => files.push((path.to_owned(), file.content().len() as u64)),
            Node::Dir(dir) => {
                for (name, &child) in &dir.cached {
                    self.collect_files(child, &format!("{path}/{name}"), files);
                }
            }
        }
    }
}

/// The names of a path, from the root down.
fn names(path: &Path) -> impl Iterator<Item = &str> {
    path.components().filter_map(|component| match component {
        Component::Normal(name) => name.to_str(),
        Component::CurDir | Component::RootDir | Component::Prefix(_) => None,
        Component::ParentDir => panic!("paths here do not go up"),
    })
}
