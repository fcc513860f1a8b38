//! A task's requests to the store, with retries.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use millrace_io::StoreErrorKind::{ConditionFailed, NotFound, Unavailable};
use millrace_io::{Condition, StoreAction, StoreRequest, StoreResponse};

use crate::task::{InFlight, Io, Request, Value};
use crate::{Error, ErrorKind, Result};

/// The longest pause before each retry, in milliseconds. After the last, the whole task fails.
const RETRY_MS: [u64; 3] = [50, 200, 800];
/// The most reads or deletions that one task has in flight.
pub(crate) const PARALLEL_MAX: usize = 8;
/// The most keys of one bulk deletion, which is the limit of S3.
const BULK_KEYS_MAX: usize = 1_000;
/// The most parts of one upload that are in flight.
pub(crate) const PARTS_MAX: usize = 3;

/// A request whose first attempt is in flight.
pub(crate) struct Call {
    io: Io,
    request: StoreRequest,
    attempt: InFlight,
}

impl Call {
    /// Waits for the response, and retries while the store is unavailable. Jitter shortens a
    /// pause by up to half.
    pub(crate) async fn response(mut self) -> Result<StoreResponse> {
        let mut pauses = RETRY_MS.iter();
        loop {
            let Ok(Value::Stored(result)) = (&mut self.attempt).await else {
                unreachable!("a store operation completes with a store result")
            };
            self.io.count_request(&self.request.action, &result);

            let error = match result {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let pause_ms = match pauses.next() {
                Some(pause_ms) if error.kind == Unavailable => pause_ms,
                _ => {
                    let StoreRequest { key, action } = &self.request;
                    let message = format!("cannot {} {key}: {}", action.name(), error.message);
                    return Err(Error { kind: ErrorKind::Store(error.kind), message });
                }
            };

            self.io.record_retry();
            self.io.sleep(pause_ms - self.io.random() % (pause_ms / 2)).await;
            self.attempt = self.io.submit(Request::Store(self.request.clone()));
        }
    }

    /// Returns the body and the version of a read.
    pub(crate) async fn object(self) -> Result<(Bytes, String)> {
        let StoreResponse::Object(body, version) = self.response().await? else {
            unreachable!("a read returns an object")
        };
        Ok((body, version))
    }

    /// Returns what a write responds with: an object's version, an upload's id or a part's receipt.
    async fn tag(self) -> Result<String> {
        let StoreResponse::Tag(tag) = self.response().await? else {
            unreachable!("a write returns a tag")
        };
        Ok(tag)
    }
}

impl Io {
    /// Submits a request without waiting for it, so that a task can have several in flight.
    pub(crate) fn call(&self, key: &str, action: StoreAction) -> Call {
        let request = StoreRequest { key: key.to_owned(), action };
        Call { io: self.clone(), attempt: self.submit(Request::Store(request.clone())), request }
    }

    pub(crate) async fn get(&self, key: &str) -> Result<Bytes> {
        Ok(self.call(key, StoreAction::Get(None)).object().await?.0)
    }

    /// Returns an object and its version, or `None` if it does not exist.
    pub(crate) async fn find(&self, key: &str) -> Result<Option<(Bytes, String)>> {
        match self.call(key, StoreAction::Get(None)).object().await {
            Err(error) if error.is(NotFound) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Writes an object and returns its version.
    pub(crate) async fn put(&self, key: &str, body: Bytes, condition: Condition) -> Result<String> {
        self.call(key, StoreAction::Put(vec![body], condition)).tag().await
    }

    /// Replaces the object with version `expected`, or creates it. `body` must be unique.
    pub(crate) async fn swap(
        &self,
        key: &str,
        expected: Option<String>,
        body: Bytes,
    ) -> Result<String> {
        let condition = expected.map_or(Condition::Absent, Condition::Version);
        match self.put(key, body.clone(), condition).await {
            // A retry fails its condition if the attempt before it worked.
            Err(error) if error.is(ConditionFailed) => match self.find(key).await? {
                Some((stored, version)) if stored == body => Ok(version),
                _ => Err(error),
            },
            result => result,
        }
    }

    /// Returns all keys below a prefix.
    pub(crate) async fn list(&self, prefix: &str) -> Result<Vec<String>> {
        let mut all = Vec::new();
        let mut token = None;
        let mut seen_tokens = BTreeSet::new();
        loop {
            let StoreResponse::Keys(keys, next) =
                self.call(prefix, StoreAction::List(token)).response().await?
            else {
                unreachable!("a listing returns keys")
            };
            if next.as_ref().is_some_and(|next| !seen_tokens.insert(next.clone())) {
                return Err(Error::conflict(format!("the store's listing of {prefix} never ends")));
            }

            all.extend(keys);
            token = next;
            if token.is_none() {
                return Ok(all);
            }
        }
    }

    /// Deletes objects in bulk. Stores without that operation reject it in many ways, so after a
    /// rejection or the last retry the objects are deleted singly, which also shows each cause.
    pub(crate) async fn delete(&self, keys: &[String]) -> Result<()> {
        for group in keys.chunks(BULK_KEYS_MAX) {
            if group.len() > 2 {
                let bulk = self.call("", StoreAction::DeleteMany(group.to_vec()));
                if bulk.response().await.is_ok() {
                    continue;
                }
            }
            self.delete_singly(group).await?;
        }
        Ok(())
    }

    async fn delete_singly(&self, keys: &[String]) -> Result<()> {
        for group in keys.chunks(PARALLEL_MAX) {
            let calls: Vec<Call> =
                group.iter().map(|key| self.call(key, StoreAction::Delete)).collect();
            for call in calls {
                call.response().await?;
            }
        }
        Ok(())
    }

    /// Returns the key and the id of the unfinished uploads below a prefix.
    pub(crate) async fn uploads(&self, prefix: &str) -> Result<Vec<(String, String)>> {
        let StoreResponse::Uploads(uploads) =
            self.call(prefix, StoreAction::ListUploads).response().await?
        else {
            unreachable!("a listing returns uploads")
        };
        Ok(uploads)
    }

    /// Aborts the unfinished uploads below a prefix whose keys `is_dead` selects.
    pub(crate) async fn abort_uploads(
        &self,
        prefix: &str,
        is_dead: impl Fn(&str) -> bool,
    ) -> Result<()> {
        for (key, upload) in self.uploads(prefix).await? {
            if is_dead(&key) {
                self.call(&key, StoreAction::AbortUpload(upload)).response().await?;
            }
        }
        Ok(())
    }
}

/// Streams one object to the store: in one request if it is small, and otherwise in equal parts,
/// which some stores require.
#[derive(Default)]
pub(crate) struct ObjectWriter {
    key: String,
    part_bytes: usize,
    buffers: Vec<Bytes>,
    buffered: usize,
    upload: Option<String>,
    parts: u16,
    in_flight: VecDeque<Call>,
    receipts: Vec<String>,
}

impl ObjectWriter {
    pub(crate) fn new(key: String, part_bytes: usize) -> Self {
        Self { key, part_bytes, ..Self::default() }
    }

    pub(crate) async fn write(&mut self, io: &Io, mut bytes: Bytes) -> Result<()> {
        while !bytes.is_empty() {
            if self.buffered == self.part_bytes {
                self.send_part(io, PARTS_MAX - 1).await?;
            }
            let length = bytes.len().min(self.part_bytes - self.buffered);
            self.buffers.push(bytes.split_to(length));
            self.buffered += length;
        }
        Ok(())
    }

    /// Sends the buffers, and waits until at most `in_flight_max` parts are in flight.
    async fn send_part(&mut self, io: &Io, in_flight_max: usize) -> Result<()> {
        let upload = match &self.upload {
            Some(upload) => upload.clone(),
            None => io.call(&self.key, StoreAction::BeginUpload).tag().await?,
        };
        self.upload = Some(upload.clone());

        let position = u64::from(self.parts) * self.part_bytes as u64;
        self.parts += 1;
        self.buffered = 0;
        let body = std::mem::take(&mut self.buffers);
        let part = StoreAction::PutPart { upload, number: self.parts, position, body };
        self.in_flight.push_back(io.call(&self.key, part));

        while self.in_flight.len() > in_flight_max
            && let Some(oldest) = self.in_flight.pop_front()
        {
            self.receipts.push(oldest.tag().await?);
        }
        Ok(())
    }

    /// Sends the remaining bytes, waits for all parts, and completes the object.
    pub(crate) async fn finish(mut self, io: &Io) -> Result<()> {
        let action = match self.upload.clone() {
            None => StoreAction::Put(self.buffers, Condition::None),
            Some(upload) => {
                self.send_part(io, 0).await?;
                StoreAction::CompleteUpload(upload, self.receipts)
            }
        };
        io.call(&self.key, action).response().await.map(drop)
    }
}
