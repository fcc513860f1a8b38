//! The query parameters that select, sort and page the rows of a list.

use std::cmp::Reverse;
use std::str::FromStr;

use millrace_collections::SharedSort as _;
use millrace_replication::BrokerId;
use millrace_replication::controller::is_internal_topic;
use serde_json::{Value, json};

/// The default and the maximum number of rows in a response.
const ROWS_DEFAULT: usize = 50;
const ROWS_MAX: usize = 1000;

/// A numeric field of a row, by which a list can be sorted. `None` means that it is unknown.
pub(super) type Column<T> = (&'static str, fn(&T) -> Option<i64>);

/// The reason why a query string is rejected.
#[derive(Debug, thiserror::Error)]
pub(super) enum QueryError {
    #[error("{value:?} is not a valid value for {name}")]
    InvalidValue { name: String, value: String },
    #[error("unknown parameter {0:?}")]
    UnknownParameter(String),
    #[error("limit must be at most {ROWS_MAX}")]
    LimitTooHigh,
    #[error("sort must be one of {}", columns.join(", "))]
    UnknownColumn { columns: Vec<&'static str> },
}

#[derive(Default)]
pub(super) struct Query {
    pub topic: Option<String>,
    pub partition: Option<i32>,
    pub group: Option<String>,
    pub node: Option<BrokerId>,
    pub unhealthy: bool,
    pub problem: Option<String>,
    pub mirror: Option<String>,
    internal_last: bool,
    search: String,
    sort: String,
    skip: usize,
    limit: usize,
}

impl Query {
    pub(super) fn parse(text: &str) -> Result<Self, QueryError> {
        fn parsed<T: FromStr>(name: &str, value: &str) -> Result<T, QueryError> {
            value.parse().map_err(|_| QueryError::InvalidValue {
                name: name.to_owned(),
                value: value.to_owned(),
            })
        }

        let mut query = Self { limit: ROWS_DEFAULT, ..Self::default() };
        for (name, value) in url::form_urlencoded::parse(text.as_bytes()).into_owned() {
            match name.as_str() {
                "topic" => query.topic = Some(value),
                "partition" => query.partition = Some(parsed(&name, &value)?),
                "group" => query.group = Some(value),
                "node" => query.node = Some(BrokerId(parsed(&name, &value)?)),
                "unhealthy" => query.unhealthy = parsed(&name, &value)?,
                "problem" => query.problem = Some(value),
                "mirror" => query.mirror = Some(value),
                "internal_last" => query.internal_last = parsed(&name, &value)?,
                "search" => query.search = value.to_lowercase(),
                "sort" => query.sort = value,
                "skip" => query.skip = parsed(&name, &value)?,
                "limit" => query.limit = parsed(&name, &value)?,
                _ => return Err(QueryError::UnknownParameter(name)),
            }
        }

        if query.limit > ROWS_MAX {
            return Err(QueryError::LimitTooHigh);
        }
        Ok(query)
    }

    /// Whether a name equals `exact`, if that is given, and contains the search text.
    pub(super) fn matches(&self, exact: Option<&str>, name: &str) -> bool {
        exact.is_none_or(|exact| exact == name)
            && (self.search.is_empty() || name.to_lowercase().contains(&self.search))
    }

    pub(super) fn selects_node(&self, node: BrokerId) -> bool {
        self.node.is_none_or(|selected| selected == node)
    }

    /// Renders one page of `rows`, with the fields of `describe` and the `columns`.
    pub(super) fn page<T>(
        &self,
        rows: impl Iterator<Item = T>,
        columns: &[Column<T>],
        describe: impl Fn(&T) -> Value,
    ) -> Result<Value, QueryError> {
        self.page_by_topic(rows, |_| "", columns, describe)
    }

    /// Like [`Self::page`], for rows that belong to a topic, which may be internal.
    pub(super) fn page_by_topic<T>(
        &self,
        rows: impl Iterator<Item = T>,
        topic: fn(&T) -> &str,
        columns: &[Column<T>],
        describe: impl Fn(&T) -> Value,
    ) -> Result<Value, QueryError> {
        let mut rows: Vec<T> = rows.collect();
        if let Some((_, key)) = columns.iter().find(|(name, _)| *name == self.sort) {
            rows.sort_shared_by_key(|row| Reverse(key(row)));
        } else if !self.sort.is_empty() {
            let columns = columns.iter().map(|(name, _)| *name).collect();
            return Err(QueryError::UnknownColumn { columns });
        }
        if self.internal_last {
            rows.sort_shared_by_key(|row| is_internal_topic(topic(row)));
        }

        let page = rows.iter().skip(self.skip).take(self.limit).map(|row| {
            let mut object = describe(row);
            for (name, value) in columns {
                object[name] = value(row).into();
            }
            object
        });
        Ok(json!({ "total": rows.len(), "rows": page.collect::<Value>() }))
    }
}
