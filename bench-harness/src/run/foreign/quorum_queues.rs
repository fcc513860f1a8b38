//! The client for RabbitMQ quorum queues, using AMQP 0-9-1 with publisher confirms. The protocol
//! has no batches.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use amqprs::callbacks::ChannelCallback;
use amqprs::channel::{
    BasicAckArguments, BasicConsumeArguments, BasicPublishArguments, BasicQosArguments, Channel,
    ConfirmSelectArguments, QueueDeclareArguments, QueueDeleteArguments,
};
use amqprs::connection::{Connection, OpenConnectionArguments};
use amqprs::error::Error;
use amqprs::{Ack, BasicProperties, Cancel, CloseChannel, FieldTable, Nack, Return};
use anyhow::{Result, bail};

use super::client::Client;
use super::tracker::{Inbox, Receipt};
use crate::run::protocol::Address;

/// The limit on a consumer's unacknowledged messages. It acknowledges a quarter of them at a time.
const PREFETCH: u16 = 1_000;

/// Consumers have their own connection, because the broker blocks that of fast producers.
pub(super) struct Queues {
    writing: Connection,
    reading: Connection,
}

pub(super) struct Writer {
    channel: Channel,
    queue: String,
    published: u64,
    unconfirmed: Unconfirmed,
}

/// The receipts of unconfirmed messages, by delivery tag.
#[derive(Clone, Default)]
struct Unconfirmed(Arc<Mutex<BTreeMap<u64, Arc<Receipt>>>>);

impl Client for Queues {
    type Writer = Writer;

    /// Connects, and declares a quorum queue for each partition.
    async fn open(address: &Address, partitions: &[String]) -> Result<Self> {
        let (user, password) = address.login();
        let arguments = OpenConnectionArguments::new(&address.host, address.port, user, password);
        let writing = Connection::open(&arguments).await?;
        let reading = Connection::open(&arguments).await?;

        let channel = reading.open_channel(None).await?;
        let mut kind = FieldTable::new();
        kind.insert("x-queue-type".try_into()?, "quorum".into());
        for name in partitions {
            let mut queue = QueueDeclareArguments::durable_client_named(name);
            channel.queue_declare(queue.arguments(kind.clone()).finish()).await?;
        }
        channel.close().await?;
        Ok(Self { writing, reading })
    }

    async fn writer(&self, partition: &str) -> Result<Writer> {
        let channel = self.writing.open_channel(None).await?;
        let unconfirmed = Unconfirmed::default();
        channel.register_callback(unconfirmed.clone()).await?;
        channel.confirm_select(ConfirmSelectArguments::default()).await?;
        Ok(Writer { channel, queue: partition.to_owned(), published: 0, unconfirmed })
    }

    async fn write(writer: &mut Writer, values: Vec<Vec<u8>>, receipt: Receipt) -> Result<()> {
        let receipt = Arc::new(receipt);
        for value in values {
            // The broker numbers a channel's messages from 1, and confirms them by that number.
            writer.published += 1;
            writer.unconfirmed.lock().insert(writer.published, Arc::clone(&receipt));
            let route = BasicPublishArguments::new("", &writer.queue);
            let properties = BasicProperties::default().with_persistence(true).finish();
            writer.channel.basic_publish(properties, value, route).await?;
        }
        Ok(())
    }

    /// Subscribes to a partition, and returns the task that passes its messages to `inbox`.
    async fn reader(
        &self,
        partition: &str,
        mut inbox: Inbox,
    ) -> Result<impl Future<Output = Result<()>> + 'static> {
        let channel = self.reading.open_channel(None).await?;
        let is_global = false;
        channel.basic_qos(BasicQosArguments::new(0, PREFETCH, is_global)).await?;
        let (_, mut messages) =
            channel.basic_consume_rx(BasicConsumeArguments::new(partition, "")).await?;

        Ok(async move {
            while let Some(message) = messages.recv().await {
                inbox.receive(&message.content.unwrap_or_default());
                // One cumulative acknowledgement covers a quarter of the prefetch window.
                let tag = message.deliver.map(|deliver| deliver.delivery_tag());
                if let Some(tag) = tag.filter(|tag| tag.is_multiple_of(u64::from(PREFETCH / 4))) {
                    let includes_earlier = true;
                    channel.basic_ack(BasicAckArguments::new(tag, includes_earlier)).await?;
                }
            }
            bail!("the broker closed a subscription")
        })
    }

    async fn close(self, partitions: &[String]) -> Result<()> {
        let channel = self.reading.open_channel(None).await?;
        for name in partitions {
            channel.queue_delete(QueueDeleteArguments::new(name)).await?;
        }
        Ok(())
    }
}

impl Unconfirmed {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<Receipt>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Completes the message with this tag, and all earlier ones if `is_multiple` is set.
    fn complete(&self, tag: u64, is_multiple: bool, result: &Result<(), String>) {
        let first = if is_multiple { 0 } else { tag };
        for (_, receipt) in self.lock().extract_if(first..=tag, |_, _| true) {
            receipt.complete(result.clone());
        }
    }
}

#[async_trait::async_trait]
impl ChannelCallback for Unconfirmed {
    async fn close(&mut self, _: &Channel, close: CloseChannel) -> Result<(), Error> {
        // Every unconfirmed message fails.
        self.complete(u64::MAX, true, &Err(close.to_string()));
        Ok(())
    }

    async fn cancel(&mut self, _: &Channel, _: Cancel) -> Result<(), Error> {
        Ok(())
    }

    async fn flow(&mut self, _: &Channel, is_active: bool) -> Result<bool, Error> {
        Ok(is_active)
    }

    async fn publish_ack(&mut self, _: &Channel, ack: Ack) {
        self.complete(ack.delivery_tag(), ack.mutiple(), &Ok(()));
    }

    async fn publish_nack(&mut self, _: &Channel, nack: Nack) {
        self.complete(nack.delivery_tag(), nack.multiple(), &Err("basic.nack".to_owned()));
    }

    async fn publish_return(&mut self, _: &Channel, _: Return, _: BasicProperties, _: Vec<u8>) {}
}
