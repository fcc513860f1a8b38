//! The Apache Pulsar client. It uses topics in `public/default`, which the broker creates on first
//! use.
//!
//! Subscriptions are not durable and acknowledge nothing, just as the benchmark's Kafka consumers
//! commit nothing. The protocol cannot delete a topic, but by default the broker deletes one
//! without subscriptions or producers.

use anyhow::{Result, bail, ensure};
use futures_util::StreamExt as _;
use pulsar::consumer::InitialPosition;
use pulsar::{ConsumerOptions, Producer, ProducerOptions, Pulsar, SubType, TokioExecutor};

use super::client::Client;
use super::tracker::{Inbox, Receipt};
use crate::run::protocol::Address;

/// This exceeds any batch but not the broker's limit, so the library never splits a batch.
const BATCH_BYTES_MAX: usize = 4 << 20;

pub(super) struct Topics {
    writing: Pulsar<TokioExecutor>,
    reading: Pulsar<TokioExecutor>,
}

impl Client for Topics {
    type Writer = Producer<TokioExecutor>;

    async fn open(address: &Address, _: &[String]) -> Result<Self> {
        ensure!(address.user.is_none(), "Pulsar authentication is not supported");
        let connect = || Pulsar::builder(format!("pulsar://{address}"), TokioExecutor).build();
        Ok(Self { writing: connect().await?, reading: connect().await? })
    }

    async fn writer(&self, partition: &str) -> Result<Self::Writer> {
        let options = ProducerOptions {
            batch_byte_size: Some(BATCH_BYTES_MAX),
            block_queue_if_full: true,
            ..ProducerOptions::default()
        };
        Ok(Box::pin(self.writing.producer().with_topic(partition).with_options(options).build())
            .await?)
    }

    /// Sends the values as a batch. A background task enters their results in `receipt`.
    async fn write(
        writer: &mut Self::Writer,
        values: Vec<Vec<u8>>,
        receipt: Receipt,
    ) -> Result<()> {
        let responses = Box::pin(writer.send_all(values)).await?;
        writer.send_batch().await?;
        tokio::task::spawn_local(async move {
            for response in responses {
                receipt.complete(response.await.map(drop).map_err(|error| error.to_string()));
            }
        });
        Ok(())
    }

    /// Subscribes to a partition, and returns the task that passes its messages to `inbox`.
    async fn reader(
        &self,
        partition: &str,
        mut inbox: Inbox,
    ) -> Result<impl Future<Output = Result<()>> + 'static> {
        let options = ConsumerOptions::default()
            .durable(false)
            .with_initial_position(InitialPosition::Earliest);
        let builder = self.reading.consumer().with_topic(partition).with_options(options);
        let builder = builder.with_subscription(format!("group-{}", inbox.group));
        let mut consumer =
            builder.with_subscription_type(SubType::Exclusive).build::<Vec<u8>>().await?;

        Ok(async move {
            while let Some(message) = consumer.next().await {
                inbox.receive(&message?.payload.data);
            }
            bail!("the broker closed a subscription")
        })
    }

    async fn close(self, _: &[String]) -> Result<()> {
        Ok(())
    }
}
