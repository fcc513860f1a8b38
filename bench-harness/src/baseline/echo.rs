//! The `echo` baseline on io_uring and on glommio. The epoll version is in `sink.rs`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::{Context as _, Result};
use millrace_io::{Chunk, Completion, Op};
use millrace_uring::{Backend, DriverConfig, Mesh};

use super::announce;

/// Runs the baseline on the broker's own driver.
#[expect(clippy::wildcard_enum_match_arm, reason = "no operation here has other completions")]
pub(super) fn run_ring(addr: SocketAddr) -> Result<()> {
    let mut mesh =
        Mesh::<()>::new(&DriverConfig { backend: Backend::Uring, ..DriverConfig::default() })?;
    let mut driver =
        mesh.take_shard_resources().pop().context("the mesh has no shard")?.into_driver()?;
    let (_, bound_addr) = driver.listen(addr)?;
    announce(bound_addr)?;

    let mut ops = Vec::new();
    let mut completions = Vec::new();
    // Each socket with a send in flight maps to the bytes that have arrived since.
    let mut sending: BTreeMap<_, Vec<Chunk>> = BTreeMap::new();

    loop {
        driver.turn(&mut ops, None, &mut completions);
        for completion in completions.drain(..) {
            let (socket, chunks) = match completion {
                Completion::Accepted { socket, .. } => {
                    ops.push(Op::Receive { socket });
                    continue;
                }
                Completion::Closed { socket, .. } => {
                    sending.remove(&socket);
                    ops.push(Op::Close { socket });
                    continue;
                }
                Completion::Received { socket, data } => match sending.get_mut(&socket) {
                    Some(waiting) => {
                        waiting.push(Chunk::Bytes(data));
                        continue;
                    }
                    None => (socket, vec![Chunk::Bytes(data)]),
                },
                Completion::Sent { socket } => {
                    (socket, sending.remove(&socket).unwrap_or_default())
                }
                _ => continue,
            };

            if !chunks.is_empty() {
                sending.insert(socket, Vec::new());
                ops.push(Op::Send { socket, chunks });
            }
        }
    }
}

/// Runs the baseline as glommio's examples do, with one task per connection that reads and writes.
#[cfg(feature = "glommio")]
pub(super) fn run_glommio(addr: SocketAddr) -> Result<()> {
    use futures_lite::{AsyncReadExt as _, AsyncWriteExt as _};

    let to_error = |error| anyhow::anyhow!("glommio: {error}");

    glommio::LocalExecutorBuilder::default().make().map_err(to_error)?.run(async {
        let listener = glommio::net::TcpListener::bind(addr).map_err(to_error)?;
        announce(listener.local_addr().map_err(to_error)?)?;
        loop {
            let mut stream = listener.accept().await.map_err(to_error)?;
            stream.set_nodelay(true).map_err(to_error)?;
            let echo = async move {
                let mut bytes = vec![0; 16 << 10];
                while let Ok(count @ 1..) = stream.read(&mut bytes).await
                    && stream.write_all(&bytes[..count]).await.is_ok()
                {}
            };
            glommio::spawn_local(echo).detach();
        }
    })
}

#[cfg(not(feature = "glommio"))]
pub(super) fn run_glommio(_: SocketAddr) -> Result<()> {
    anyhow::bail!(
        "this build does not include glommio; run cargo build --release -p millrace-bench \
         --features glommio"
    )
}
