//! Kernel TLS for sending. See the kernel's Documentation/networking/tls.rst and `linux/tls.h`.

use std::io::{self, IoSlice};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd as _, AsRawFd as _, BorrowedFd};
use std::time::Duration;

use millrace_io::TlsKey;
use socket2::{Domain, MsgHdr, SockRef, Socket, Type};

use super::{check_int, listen};

/// Checks on loopback connections that the kernel supports 128-bit and 256-bit keys.
pub fn probe_kernel_tls() -> io::Result<()> {
    // Both connections stay in the accept queue.
    let backlog = 2;
    let (_listener, address) =
        listen(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)), backlog, None, None)?;
    for key_bytes in [16, 32] {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.connect_timeout(&address.into(), Duration::from_secs(1))?;
        let key = TlsKey { is_tls13: true, key: vec![1; key_bytes], iv: [0; 12], sequence: 0 };
        set_tls_key(socket.as_fd(), &key)?;
    }
    Ok(())
}

/// Makes the kernel encrypt all later sends. Before Linux 6.14, setting a second key fails with
/// EBUSY.
pub(crate) fn set_tls_key(fd: BorrowedFd<'_>, key: &TlsKey) -> io::Result<()> {
    // EEXIST means that TLS was already attached to the socket for an earlier key.
    match set_option(fd, libc::IPPROTO_TCP, libc::TCP_ULP, b"tls") {
        Err(error) if error.raw_os_error() != Some(libc::EEXIST) => return Err(error),
        Ok(()) | Err(_) => {}
    }

    let version = if key.is_tls13 { libc::TLS_1_3_VERSION } else { libc::TLS_1_2_VERSION };
    let cipher = match key.key.len() {
        16 => libc::TLS_CIPHER_AES_GCM_128,
        _ => libc::TLS_CIPHER_AES_GCM_256,
    };

    let (salt, iv) = key.iv.split_at(4);
    // This builds a `tls12_crypto_info_aes_gcm_*` struct, which has no padding.
    let version = version.to_ne_bytes();
    let cipher = cipher.to_ne_bytes();
    let info = [&version[..], &cipher, iv, &key.key, salt, &key.sequence.to_be_bytes()].concat();
    set_option(fd, libc::SOL_TLS, libc::TLS_TX, &info)
}

/// Sends a TLS control record. It fails with EAGAIN instead of blocking.
pub(crate) fn send_tls_record(fd: BorrowedFd<'_>, kind: u8, body: &[u8]) -> io::Result<usize> {
    // The control message is a `cmsghdr` in the kernel's layout, followed by one byte.
    let length = (size_of::<libc::cmsghdr>() + 1).to_ne_bytes();
    let level = libc::SOL_TLS.to_ne_bytes();
    let name = libc::TLS_SET_RECORD_TYPE.to_ne_bytes();
    let control = [&length[..], &level, &name, &[kind]].concat();

    let parts = [IoSlice::new(body)];
    let message = MsgHdr::new().with_buffers(&parts).with_control(&control);
    SockRef::from(&fd).sendmsg(&message, libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL)
}

fn set_option(fd: BorrowedFd<'_>, level: i32, name: i32, value: &[u8]) -> io::Result<()> {
    let length = libc::socklen_t::try_from(value.len()).expect("a few bytes");
    // SAFETY: the kernel reads `length` bytes of `value`, which outlives the call.
    let result =
        unsafe { libc::setsockopt(fd.as_raw_fd(), level, name, value.as_ptr().cast(), length) };
    check_int(result).map(drop)
}
