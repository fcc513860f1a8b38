//! Deletes the data of `millrace dev` when its terminal closes.

use std::io::{self, Read as _};
use std::os::unix::net::UnixStream;
use std::{fs, thread};

use millrace_uring::sys;
use signal_hook::consts::SIGHUP;
use signal_hook::low_level::{exit, pipe};

/// The broker still runs during the deletion, and may create a file.
const ATTEMPTS: usize = 10;

/// Makes SIGHUP delete the directory and end the process, unless it is ignored, as under `nohup`.
pub(crate) fn delete_on_hangup(directory: String) -> io::Result<()> {
    if sys::is_hangup_ignored() {
        return Ok(());
    }

    let (mut receiver, sender) = UnixStream::pair()?;
    let run = move || {
        // SIGTERM and SIGINT must reach the thread that stops the broker.
        let _ = sys::block_stop_signals();
        if receiver.read_exact(&mut [0]).is_ok() {
            let _ = (0..ATTEMPTS).any(|_| fs::remove_dir_all(&directory).is_ok());
            exit(128 + SIGHUP);
        }
    };
    thread::Builder::new().name("hangup".to_owned()).spawn(run)?;
    pipe::register(SIGHUP, sender).map(drop)
}
