//! The contract of all stores, and the S3 client against local mocks.

mod contract;
mod mock;
mod s3;

use millrace_io::{StoreAction, StoreRequest, StoreResult};
use millrace_store::Client;

/// Opens a store with these settings and variables, and with nothing from the real environment.
fn open(values: &[(&str, &str)]) -> Result<Client, String> {
    let lookup = |name: &str| {
        let mut all = values.iter().chain(&[("AWS_EC2_METADATA_DISABLED", "true")]);
        all.find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned())
    };
    millrace_store::open(&lookup, &lookup).map_err(|error| error.to_string())
}

fn call(store: &Client, key: &str, action: StoreAction) -> StoreResult {
    store(StoreRequest { key: key.to_owned(), action })
}
