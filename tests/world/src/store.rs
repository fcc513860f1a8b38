//! A simulated object store that several machines share. It can be slow, fail and lie.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use millrace_io::StoreErrorKind::{ConditionFailed, NotFound, Rejected, Unavailable};
use millrace_io::{
    Condition, StoreAction, StoreErrorKind, StoreRequest, StoreResponse, StoreResult,
};

use crate::Rng;

/// A listing has pages of this many keys, so that short runs need several.
const PAGE_KEYS: usize = 16;

/// The faults of a [`Store`]. Probabilities are per mille of requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreFaults {
    /// Requests that fail without effect, as with 409, 503 or an error in a 200.
    pub unavailable: u32,
    /// Requests that are rejected, as with expired credentials.
    pub rejected: u32,
    /// Requests that take effect, but whose response is lost.
    pub lost_response: u32,
    /// Requests that time out, and take effect up to a second later.
    pub late: u32,
    /// Reads that return a short or altered body.
    pub corrupt_read: u32,
    /// The longest latency of a request or a response, in milliseconds.
    pub latency_ms_max: u64,
    /// Whether conditional writes always succeed.
    pub ignores_conditions: bool,
}

/// A handle to a store. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Store(Arc<Mutex<Bucket>>);

impl Store {
    /// Gives access to the content and the faults.
    pub fn lock(&self) -> MutexGuard<'_, Bucket> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The state of a [`Store`].
#[derive(Clone, Debug, Default)]
pub struct Bucket {
    /// The content and the version of each object.
    pub objects: BTreeMap<String, (Bytes, u64)>,
    /// The parts of the unfinished uploads, by key and upload id.
    pub uploads: BTreeMap<(String, String), BTreeMap<u16, Vec<u8>>>,
    /// The faults to inject.
    pub faults: StoreFaults,
    /// The number of requests that machines have sent.
    pub requests: u64,
    /// The number of those that have written a whole object.
    pub puts: u64,
    /// The requests that the store always fails, and how.
    pub refusal: Option<fn(&StoreRequest) -> Option<StoreErrorKind>>,
    /// The keys that were written or deleted since a checker last cleared this list.
    pub changed: Vec<String>,
    versions: u64,
    /// The requests that take effect later, and when.
    late: Vec<(u64, StoreRequest)>,
}

impl Bucket {
    /// Returns another bucket with the same objects, and without faults or requests in flight.
    #[must_use]
    pub fn snapshot(&self) -> Self {
        Self { objects: self.objects.clone(), versions: self.versions, ..Self::default() }
    }

    /// Lets the late requests take effect that are due at `time`, in nanoseconds.
    pub fn advance_to(&mut self, time: u64) {
        let due: Vec<_> = self.late.extract_if(.., |(due, _)| *due <= time).collect();
        for (_, request) in due {
            // The sender no longer waits for the result.
            drop(self.execute(request));
        }
    }

    /// Handles a machine's request, with faults.
    pub(crate) fn serve(&mut self, time: u64, rng: &mut Rng, request: StoreRequest) -> StoreResult {
        self.advance_to(time);
        self.requests += 1;
        if matches!(request.action, StoreAction::Put(..) | StoreAction::CompleteUpload(..)) {
            self.puts += 1;
        }

        if let Some(kind) = self.refusal.and_then(|refuse| refuse(&request)) {
            return Err(kind.because("Refused"));
        }
        if rng.chance_per_mille(self.faults.unavailable) {
            return Err(Unavailable.because("SlowDown"));
        }
        if rng.chance_per_mille(self.faults.rejected) {
            return Err(Rejected.because("ExpiredToken"));
        }
        if rng.chance_per_mille(self.faults.late) {
            // The request still takes effect, up to a second after its timeout.
            self.late.push((time + rng.below(1_000_000_000), request));
            return Err(Unavailable.because("the request timed out"));
        }

        let mut result = self.execute(request);
        if rng.chance_per_mille(self.faults.lost_response) {
            return Err(Unavailable.because("the connection was reset"));
        }
        if let Ok(StoreResponse::Object(body, _)) = &mut result
            && !body.is_empty()
            && rng.chance_per_mille(self.faults.corrupt_read)
        {
            let mut bytes = body.to_vec();
            let position = rng.index(body.len());
            bytes[position] ^= 1;
            if rng.chance_per_mille(500) {
                bytes.truncate(position);
            }
            *body = bytes.into();
        }
        result
    }

    /// Handles a request without faults.
    pub fn execute(&mut self, request: StoreRequest) -> StoreResult {
        let StoreRequest { key, action } = request;
        let missing = || NotFound.because("NoSuchKey");

        Ok(match action {
            StoreAction::Get(range) => {
                let (body, version) = self.objects.get(&key).ok_or_else(missing)?;
                let clamp =
                    |position| usize::try_from(position).unwrap_or(usize::MAX).min(body.len());
                let range =
                    range.map_or(0..body.len(), |range| clamp(range.start)..clamp(range.end));
                StoreResponse::Object(body.slice(range), version.to_string())
            }
            StoreAction::Put(body, condition) => {
                let current = self.objects.get(&key).map(|(_, version)| version.to_string());
                let holds = condition == Condition::None
                    || condition == current.map_or(Condition::Absent, Condition::Version);
                if !holds && !self.faults.ignores_conditions {
                    return Err(ConditionFailed.because("PreconditionFailed"));
                }

                self.put(key, body.concat());
                StoreResponse::Tag(self.versions.to_string())
            }
            StoreAction::Delete => {
                self.objects.remove(&key);
                self.changed.push(key);
                StoreResponse::Done
            }
            StoreAction::DeleteMany(keys) => {
                for key in keys {
                    self.objects.remove(&key);
                    self.changed.push(key);
                }
                StoreResponse::Done
            }
            StoreAction::List(from) => {
                let keys =
                    self.objects.range(from.unwrap_or(key.clone())..).map(|(key, _)| key.clone());
                let mut keys = keys.take_while(|listed| listed.starts_with(&key));
                // The second value is the key at which the next page starts.
                StoreResponse::Keys(keys.by_ref().take(PAGE_KEYS).collect(), keys.next())
            }
            StoreAction::BeginUpload => {
                self.versions += 1;
                self.uploads.insert((key, self.versions.to_string()), BTreeMap::new());
                StoreResponse::Tag(self.versions.to_string())
            }
            StoreAction::PutPart { upload, number, body, .. } => {
                let parts = self.uploads.get_mut(&(key, upload)).ok_or_else(missing)?;
                parts.insert(number, body.concat());
                StoreResponse::Tag(number.to_string())
            }
            StoreAction::CompleteUpload(upload, receipts) => {
                let parts = self.uploads.remove(&(key.clone(), upload)).ok_or_else(missing)?;
                assert!(parts.keys().map(u16::to_string).eq(receipts), "{key} has wrong receipts");
                self.put(key, parts.into_values().flatten().collect());
                StoreResponse::Done
            }
            StoreAction::AbortUpload(upload) => {
                self.uploads.remove(&(key, upload));
                StoreResponse::Done
            }
            StoreAction::ListUploads => StoreResponse::Uploads(
                self.uploads
                    .keys()
                    .filter(|(target, _)| target.starts_with(&key))
                    .cloned()
                    .collect(),
            ),
        })
    }

    fn put(&mut self, key: String, body: Vec<u8>) {
        self.versions += 1;
        self.objects.insert(key.clone(), (body.into(), self.versions));
        self.changed.push(key);
    }
}
