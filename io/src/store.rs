//! Requests to an object store, and their results.
//!
//! Every store guarantees the following, as tested in `tier/store/tests`:
//! - An object appears whole or not at all, and later reads and listings see it.
//! - Of several writes with the same [`Condition`], at most one succeeds.
//! - A request that fails may have taken effect. After [`StoreErrorKind::Unavailable`], it may
//!   even do so later.

use std::ops::Range;

use bytes::Bytes;

/// The result of a [`StoreRequest`].
pub type StoreResult = Result<StoreResponse, StoreError>;

/// One request to the object store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreRequest {
    /// The object's key below the store's URL. For a listing, it is a prefix that ends in `/`.
    pub key: String,
    /// What is done with the key.
    pub action: StoreAction,
}

/// The operations of an object store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreAction {
    /// Reads an object, or a non-empty range of it. Returns [`StoreResponse::Object`].
    Get(Option<Range<u64>>),
    /// Writes the concatenated buffers as an object. Returns the version as a [`StoreResponse::Tag`].
    Put(Vec<Bytes>, Condition),
    /// Deletes an object. A missing object is not an error.
    Delete,
    /// Deletes these keys, at most 1,000, instead of the request's own. Some stores lack this
    /// operation, and after an error any of the objects may remain.
    DeleteMany(Vec<String>),
    /// Lists keys in byte order, from a continuation token on. Returns [`StoreResponse::Keys`].
    List(Option<String>),
    /// Starts a multipart upload. Returns its id as a [`StoreResponse::Tag`].
    BeginUpload,
    /// Uploads one part. Returns the part's receipt as a [`StoreResponse::Tag`].
    PutPart {
        /// The id of the upload.
        upload: String,
        /// The part's number, counted from 1.
        number: u16,
        /// The total size of the earlier parts.
        position: u64,
        /// The data. S3 requires at least 5 MiB in every part but the last.
        body: Vec<Bytes>,
    },
    /// Creates the object from the upload with this id and the receipts of all its parts.
    CompleteUpload(String, Vec<String>),
    /// Discards the upload with this id. A missing upload is not an error.
    AbortUpload(String),
    /// Lists unfinished uploads, or the first thousand. Returns [`StoreResponse::Uploads`].
    ListUploads,
}

impl StoreAction {
    /// Returns a verb for messages.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Get(_) => "read",
            Self::Put(..) => "write",
            Self::Delete | Self::DeleteMany(_) | Self::AbortUpload(_) => "delete",
            Self::List(_) | Self::ListUploads => "list",
            Self::BeginUpload | Self::PutPart { .. } | Self::CompleteUpload(..) => "upload",
        }
    }
}

/// The precondition of a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Condition {
    /// The write replaces whatever is there.
    None,
    /// The key must not exist.
    Absent,
    /// The object must have this version.
    Version(String),
}

/// The response to a successful request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreResponse {
    /// The request returns nothing.
    Done,
    /// The bytes that were read and, for a whole object, its version.
    Object(Bytes, String),
    /// An opaque version, upload id or receipt.
    Tag(String),
    /// A page of keys, which may be empty, and the token for the next page.
    Keys(Vec<String>, Option<String>),
    /// The key and the id of each unfinished upload.
    Uploads(Vec<(String, String)>),
}

/// A failed request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreError {
    /// The category, which decides how the caller reacts.
    pub kind: StoreErrorKind,
    /// The cause, for the operator. It never contains a secret or a signed URL.
    pub message: String,
}

/// The categories of [`StoreError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreErrorKind {
    /// The object or the upload does not exist.
    NotFound,
    /// The write's [`Condition`] does not hold.
    ConditionFailed,
    /// The store is unreachable, overloaded or failing, so the outcome is unknown.
    Unavailable,
    /// The store rejects the request, for example because of the credentials or the bucket's name.
    Rejected,
}

impl StoreErrorKind {
    /// Creates an error of this kind.
    pub fn because(self, message: impl Into<String>) -> StoreError {
        StoreError { kind: self, message: message.into() }
    }
}
