//! The client for RabbitMQ streams, using the official stream client. It requires RabbitMQ 3.11 or
//! later.

use std::mem::ManuallyDrop;
use std::sync::Arc;

use anyhow::{Result, bail, ensure};
use futures_util::StreamExt as _;
use rabbitmq_stream_client::types::{Message, OffsetSpecification};
use rabbitmq_stream_client::{Environment, NoDedup, Producer};

use super::client::Client;
use super::tracker::{Inbox, Receipt};
use crate::run::protocol::Address;

/// The size limit of a frame. The broker closes a connection that sends more than 1 MiB.
const FRAME_BYTES_MAX: usize = 768 << 10;
/// The maximum overhead of a message in a frame.
const MESSAGE_HEAD_BYTES: usize = 32;

pub(super) struct Streams(Environment);

impl Client for Streams {
    /// Dropping a producer would block this thread on a response that only this thread can read.
    /// The broker closes the producer when its stream is deleted.
    type Writer = ManuallyDrop<Producer<NoDedup>>;

    async fn open(address: &Address, partitions: &[String]) -> Result<Self> {
        let environment = connect(address).await?;
        for name in partitions {
            environment.stream_creator().create(name).await?;
        }
        Ok(Self(environment))
    }

    async fn writer(&self, partition: &str) -> Result<Self::Writer> {
        Ok(ManuallyDrop::new(self.0.producer().build(partition).await?))
    }

    /// Sends the values in as many frames as they need. Each confirmation is entered in `receipt`.
    async fn write(
        writer: &mut Self::Writer,
        values: Vec<Vec<u8>>,
        receipt: Receipt,
    ) -> Result<()> {
        let longest = values.iter().map(Vec::len).max().unwrap_or(0) + MESSAGE_HEAD_BYTES;
        ensure!(
            longest <= FRAME_BYTES_MAX,
            "a record of {longest} bytes does not fit into a frame"
        );

        let receipt = Arc::new(receipt);
        let mut messages = values.into_iter().map(|value| Message::builder().body(value).build());
        while messages.len() > 0 {
            let receipt = Arc::clone(&receipt);
            let frame = messages.by_ref().take(FRAME_BYTES_MAX / longest).collect();
            let sent = writer.batch_send(frame, move |response| {
                receipt.complete(match response {
                    Ok(response) if response.confirmed() => Ok(()),
                    Ok(response) => Err(format!("{:?}", response.status())),
                    Err(error) => Err(error.to_string()),
                });
                std::future::ready(())
            });
            sent.await?;
        }
        Ok(())
    }

    /// Subscribes to a partition, and returns the task that passes its messages to `inbox`.
    async fn reader(
        &self,
        partition: &str,
        mut inbox: Inbox,
    ) -> Result<impl Future<Output = Result<()>> + 'static> {
        let mut consumer =
            self.0.consumer().offset(OffsetSpecification::First).build(partition).await?;
        Ok(async move {
            while let Some(delivery) = consumer.next().await {
                inbox.receive(delivery?.message().data().unwrap_or_default());
            }
            bail!("the broker closed a subscription")
        })
    }

    /// Does nothing, because [`remove`] deletes the streams.
    async fn close(self, _: &[String]) -> Result<()> {
        Ok(())
    }
}

/// Deletes the streams. No connection that used them may still be read: each would receive the
/// stream's name, and the library panics if a name arrives in two pieces.
pub(super) async fn remove(address: &Address, partitions: &[String]) -> Result<()> {
    let environment = connect(address).await?;
    for name in partitions {
        environment.delete_stream(name).await?;
    }
    Ok(())
}

async fn connect(address: &Address) -> Result<Environment> {
    let builder = Environment::builder().host(&address.host).port(address.port);
    let (user, password) = address.login();
    Ok(builder.username(user).password(password).build().await?)
}
