//! Work that blocks its helper threads does not delay other classes of work.

use std::assert_matches;
use std::process::Command;
use std::sync::mpsc::channel;

use bytes::Bytes;
use millrace_io::{Completion, Op, OpenMode, Work, WorkClass};
use millrace_uring::{Backend, DriverConfig};

use super::rig::{Rig, config};

pub(crate) fn blocked_directory_delays_neither_metadata_nor_other_directories(backend: Backend) {
    let root = tempfile::tempdir().expect("a directory");
    let [blocked, metadata, healthy] = ["a", "a/metadata", "b"].map(|name| root.path().join(name));
    for dir in [&metadata, &healthy] {
        std::fs::create_dir_all(dir).expect("a directory");
    }
    let fifo = blocked.join("fifo");
    assert!(Command::new("mkfifo").arg(&fifo).status().expect("mkfifo runs").success());

    // Dropping the driver joins its threads, which would hang after a failed assertion.
    let mut rig = std::mem::ManuallyDrop::new(Rig::with(&DriverConfig {
        log_dirs: vec![blocked, healthy.clone()],
        metadata_dirs: vec![metadata.clone()],
        ..config(backend)
    }));
    // Opening a FIFO for reading blocks until it has a writer.
    for _ in 0..32 {
        let token = rig.token();
        rig.ops.push(Op::Open { token, path: fifo.clone(), mode: OpenMode::Read });
    }

    for dir in [metadata, healthy] {
        let (file, _) = rig.open(dir.join("log"), OpenMode::Create);
        rig.write(&file, 0, vec![Bytes::from_static(b"record")]).expect("a write");
        let token = rig.token();
        rig.ops.push(Op::Sync { token, file });
        rig.done(token).expect("a sync");
    }
    assert!(rig.inbox.is_empty(), "the opens were not blocked: {:?}", rig.inbox);

    // A writer unblocks the opens, so that the threads can be joined.
    let _writer = std::fs::File::create(&fifo).expect("a writer");
    drop(std::mem::ManuallyDrop::into_inner(rig));
}

pub(crate) fn handshakes_do_not_wait_for_requests(backend: Backend) {
    let mut rig = Rig::new(backend);
    // This computation blocks the thread for requests until the test ends.
    let (_release, released) = channel::<()>();
    let token = rig.token();
    rig.ops.push(Op::ComputeOffloaded {
        token,
        work: Work::new(released, |released| released.recv()),
    });

    for class in [WorkClass::IncomingHandshake, WorkClass::OutgoingHandshake] {
        let token = rig.token();
        rig.ops.push(Op::ComputeOffloaded { token, work: Work::new((), drop).with_class(class) });
        assert_matches!(rig.next(), Completion::Computed { token: done, .. } if done == token);
    }
}
