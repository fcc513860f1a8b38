//! Request and response headers, and helpers that encode and decode complete frames.
//!
//! ```text
//! request:  length i32 | api_key i16 | api_version i16 | correlation_id i32 | client_id
//!             | (tags) | body
//! response: length i32 | correlation_id i32 | (tags) | body
//! ```
//!
//! Tagged fields are present if the API version is flexible. The exception is an ApiVersions
//! response, whose reader cannot know the version yet. The client ID uses the non-compact encoding
//! in both request header versions. Source: Kafka protocol guide, "Request Header", "Response
//! Header"; KIP-482, KIP-511.

use crate::api_key::ApiKey;
use crate::message::{Message, Request};
use millrace_wire::field::{self, Form};
use millrace_wire::{Reader, WireError, Writer};

/// The version of the request header: 2 with tagged fields, otherwise 1.
#[inline]
pub(crate) const fn request_header_version(key: ApiKey, version: i16) -> i16 {
    if key.is_flexible(version) { 2 } else { 1 }
}

/// The version of the response header: 1 with tagged fields, otherwise 0.
#[inline]
pub(crate) const fn response_header_version(key: ApiKey, version: i16) -> i16 {
    if matches!(key, ApiKey::ApiVersions) || !key.is_flexible(version) { 0 } else { 1 }
}

/// A request's header, borrowed from its frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestHeader<'a> {
    /// The API that is requested.
    pub key: ApiKey,
    /// The API version that the client chose. It has not been checked against the supported ones.
    pub version: i16,
    /// The ID that the response must echo.
    pub correlation_id: i32,
    /// The name the client gives itself.
    pub client_id: Option<&'a str>,
}

impl<'a> RequestHeader<'a> {
    /// Decodes the header at the start of a frame and leaves `reader` at the body.
    ///
    /// An unassigned API key causes [`WireError::Invalid`], because the rest cannot be decoded.
    pub fn decode(reader: &mut Reader<'a>) -> Result<Self, WireError> {
        let (header, client_id) = Self::decode_raw(reader)?;
        Ok(Self { client_id: client_id.and_then(|id| str::from_utf8(id).ok()), ..header })
    }

    /// Like [`Self::decode`], but returns the client id separately as bytes, which costs less.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "every request passes it")]
    pub fn decode_raw(reader: &mut Reader<'a>) -> Result<(Self, Option<&'a [u8]>), WireError> {
        let key = reader.i16()?;
        let key = ApiKey::from_code(key).ok_or(WireError::Invalid("unknown API key"))?;
        let version = reader.i16()?;
        let correlation_id = reader.i32()?;
        let client_id = field::read_utf8(reader, Form::Classic)?;
        if request_header_version(key, version) == 2 {
            reader.skip_tagged_fields()?;
        }
        Ok((Self { key, version, correlation_id, client_id: None }, client_id))
    }

    /// Appends the header. The client id may hold 32,767 bytes at most.
    pub fn encode(&self, writer: &mut Writer) {
        writer.i16(self.key.code());
        writer.i16(self.version);
        writer.i32(self.correlation_id);
        writer.nullable_string(self.client_id);
        if request_header_version(self.key, self.version) == 2 {
            writer.no_tagged_fields();
        }
    }
}

/// Decodes the header of a response to `key` in `version`, and returns its correlation ID.
pub fn decode_response_header(
    reader: &mut Reader<'_>,
    key: ApiKey,
    version: i16,
) -> Result<i32, WireError> {
    let correlation_id = reader.i32()?;
    if response_header_version(key, version) == 1 {
        reader.skip_tagged_fields()?;
    }
    Ok(correlation_id)
}

/// Starts a response frame with a length placeholder and the header. The caller appends the body
/// and then calls [`finish_frame`].
pub fn begin_response(key: ApiKey, version: i16, correlation_id: i32) -> Writer {
    let mut writer = Writer::over(Vec::with_capacity(128));
    append_response_header(&mut writer, key, version, correlation_id);
    writer
}

/// Appends a length placeholder and a response header.
#[inline]
pub fn append_response_header(writer: &mut Writer, key: ApiKey, version: i16, correlation_id: i32) {
    writer.i32(0);
    writer.i32(correlation_id);
    if response_header_version(key, version) == 1 {
        writer.no_tagged_fields();
    }
}

/// Returns a frame with its length filled in.
pub fn finish_frame(mut writer: Writer) -> Vec<u8> {
    writer.end_frame(0);
    writer.into_vec()
}

/// Encodes a complete response frame, including the length prefix.
pub fn response_frame<M: Message>(message: &M, version: i16, correlation_id: i32) -> Vec<u8> {
    let mut writer = begin_response(M::KEY, version, correlation_id);
    message.encode(&mut writer, version);
    finish_frame(writer)
}

/// Encodes a complete request frame, including the length prefix. For a request whose strings may
/// be too long, use [`append_request`] and [`Writer::check`].
pub fn request_frame<R: Request>(
    request: &R,
    version: i16,
    correlation_id: i32,
    client_id: Option<&str>,
) -> Vec<u8> {
    let mut writer = Writer::over(Vec::with_capacity(128));
    let header = RequestHeader { key: R::KEY, version, correlation_id, client_id };
    append_request(&mut writer, &header, request);
    writer.into_vec()
}

/// Appends a complete request frame, including the length prefix.
pub fn append_request(writer: &mut Writer, header: &RequestHeader<'_>, request: &impl Request) {
    let start = writer.len();
    writer.i32(0);
    header.encode(writer);
    request.encode(writer, header.version);
    writer.end_frame(start);
}

/// Decodes the response to `R` from a frame without its prefix. Returns the correlation ID and
/// body.
pub fn read_response<R: Request>(
    frame: &[u8],
    version: i16,
) -> Result<(i32, R::Response), WireError> {
    let mut reader = Reader::new(frame);
    let correlation_id = decode_response_header(&mut reader, R::KEY, version)?;
    let response = R::Response::decode(&mut reader, version)?;
    Ok((correlation_id, response))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::api_versions::{ApiVersionsRequest, ApiVersionsResponse};

    #[test]
    fn api_versions_response_always_has_header_version_0() {
        for version in 0..=4 {
            assert_eq!(response_header_version(ApiKey::ApiVersions, version), 0);
        }
        assert_eq!(request_header_version(ApiKey::ApiVersions, 2), 1);
        assert_eq!(request_header_version(ApiKey::ApiVersions, 3), 2);
        assert_eq!(response_header_version(ApiKey::Fetch, 12), 1);
        assert_eq!(response_header_version(ApiKey::Fetch, 11), 0);
        assert_eq!(request_header_version(ApiKey::SaslHandshake, 1), 1);
    }

    #[test]
    fn a_request_frame_reads_back() {
        let request = ApiVersionsRequest {
            client_software_name: "millrace".to_owned(),
            client_software_version: "1".to_owned(),
            ..ApiVersionsRequest::default()
        };
        let frame = request_frame(&request, 3, 7, Some("me"));

        let mut reader = Reader::new(&frame);
        assert_eq!(reader.i32(), Ok(i32::try_from(frame.len() - 4).unwrap()));
        let header = RequestHeader::decode(&mut reader).unwrap();
        assert_eq!(header.client_id, Some("me"));
        assert_eq!((header.key, header.version), (ApiKey::ApiVersions, 3));
        let body = ApiVersionsRequest::decode(&mut reader, header.version);
        assert_eq!(body, Ok(request));
        assert_eq!(reader.remaining(), 0);
    }

    #[test]
    fn a_response_frame_reads_back() {
        let response =
            ApiVersionsResponse { throttle_time_ms: 9, ..ApiVersionsResponse::default() };
        let frame = response_frame(&response, 4, 7);
        let decoded = read_response::<ApiVersionsRequest>(&frame[4..], 4);
        assert_eq!(decoded, Ok((7, response)));
    }

    #[test]
    fn unassigned_api_key_is_rejected() {
        let mut reader = Reader::new(&[0x7f, 0xff, 0, 0, 0, 0, 0, 0, 0xff, 0xff]);
        assert_eq!(RequestHeader::decode(&mut reader), Err(WireError::Invalid("unknown API key")));
    }
}
