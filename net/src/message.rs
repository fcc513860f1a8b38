//! The traits that all messages implement, and the catalogue entry of an API.

use crate::api_key::ApiKey;
use millrace_wire::{Reader, WireError, Writer};

/// A request or a response of one API.
pub trait Message: Sized {
    /// The key that identifies the API.
    const KEY: ApiKey;
    /// The first version that can be read and written.
    const VERSION_MIN: i16;
    /// The last version that can be read and written.
    const VERSION_MAX: i16;

    /// Decodes the message in `version`. As in Kafka, trailing bytes are left unread.
    fn decode(reader: &mut Reader<'_>, version: i16) -> Result<Self, WireError>;

    /// Appends the message in `version`. An unsupported version causes a panic.
    fn encode(&self, writer: &mut Writer, version: i16);

    /// Calls `visit` with each error code that the message has in this version, including zeros.
    fn for_each_error_code(&self, _version: i16, _visit: impl FnMut(i16)) {}
}

/// A request message, linked to its response type.
pub trait Request: Message {
    /// The type of the response to this request.
    type Response: Message;
}

/// A function that decodes a body in `version` and encodes it again.
pub type Rewrite = fn(body: &[u8], version: i16) -> Result<Vec<u8>, WireError>;

/// One API in [`crate::messages::CATALOGUE`].
#[derive(Clone, Copy, Debug)]
pub struct Entry {
    /// The key that identifies the API.
    pub key: ApiKey,
    /// The first version that can be read and written.
    pub version_min: i16,
    /// The last version that can be read and written.
    pub version_max: i16,
    /// Reads a request's body and writes it again.
    pub request: Rewrite,
    /// Reads a response's body and writes it again.
    pub response: Rewrite,
}

/// The entry of the API whose request is `R`.
pub const fn entry<R: Request>() -> Entry {
    Entry {
        key: R::KEY,
        version_min: R::VERSION_MIN,
        version_max: R::VERSION_MAX,
        request: rewrite::<R>,
        response: rewrite::<R::Response>,
    }
}

fn rewrite<M: Message>(body: &[u8], version: i16) -> Result<Vec<u8>, WireError> {
    let message = M::decode(&mut Reader::new(body), version)?;
    let mut writer = Writer::new();
    message.encode(&mut writer, version);
    Ok(writer.into_vec())
}
