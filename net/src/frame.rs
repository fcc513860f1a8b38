//! The size limits of frames. The `connection` module reads frames from a socket.

/// The size of the length prefix in bytes. The length does not include the prefix.
pub const LENGTH_BYTES: usize = 4;

/// The default maximum frame size in bytes, excluding the prefix. Source: Kafka's
/// `socket.request.max.bytes`.
pub const FRAME_BYTES_MAX: usize = 104_857_600;
