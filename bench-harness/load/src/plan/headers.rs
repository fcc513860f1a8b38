//! Record headers. All records have the same ones, so that consumers can verify them.

use std::str::FromStr;

use anyhow::{Context as _, Result, ensure};
use millrace_wire::Writer;
use serde::{Deserialize, Serialize};

/// The headers of each record, which are named `h0`, `h1` and so on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Headers {
    /// The number of headers per record.
    pub count: u8,
    /// The size of each value in bytes.
    pub value_bytes: u16,
}

/// The default size of a value, which is about that of a trace ID.
const VALUE_BYTES: u16 = 32;

impl Headers {
    /// Encodes the headers as they appear at the end of a record, including their count.
    pub fn encode(self) -> Vec<u8> {
        let mut writer = Writer::default();
        writer.varint(self.count.into());
        for index in 0..self.count {
            let key = format!("h{index}");
            writer.varint(i32::try_from(key.len()).expect("the key is short"));
            writer.raw(key.as_bytes());
            writer.varint(self.value_bytes.into());
            writer.raw(&vec![fill_byte(index); self.value_bytes.into()]);
        }
        writer.into_vec()
    }

    /// Returns whether a record has exactly these headers.
    pub fn matches(self, actual: millrace_engine::record::Headers<'_>) -> bool {
        if actual.count != usize::from(self.count) {
            return false;
        }

        actual.iter().zip(0..self.count).all(|(header, index)| {
            let digits = header.key.strip_prefix(b"h");
            let number = digits.and_then(|digits| str::from_utf8(digits).ok()?.parse().ok());
            let Some(value) = header.value else { return false };

            number == Some(index)
                && value.len() == usize::from(self.value_bytes)
                && value.iter().all(|byte| *byte == fill_byte(index))
        })
    }
}

const fn fill_byte(index: u8) -> u8 {
    b'a' + index % 26
}

impl FromStr for Headers {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        let (count, bytes) = text.split_once(':').map_or((text, None), |(a, b)| (a, Some(b)));
        let count = count.parse().context("the header count must be from 0 to 255")?;
        let value_bytes = bytes.map_or(Ok(VALUE_BYTES), str::parse);
        let value_bytes = value_bytes.context("the header size must be from 0 to 65,535 bytes")?;
        ensure!(count > 0 || bytes.is_none(), "a header size requires at least one header");
        Ok(Self { count, value_bytes })
    }
}
