import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Copies partition 0 of a topic in transactions, and aborts every third: Exactly BROKER FROM TO. Ends with status 0
 * once all is committed; after another it is to be started again.
 *
 * Kafka's TransactionalMessageCopier will not do: it looks up where to go on before it fences those before it.
 */
public class Exactly {
    public static void main(String[] args) {
        Map<String, Object> settings = Map.of(
            "bootstrap.servers", args[0], "transactional.id", "java", "group.id", "exactly-java",
            "enable.auto.commit", false, "auto.offset.reset", "earliest", "max.poll.records", 100);
        var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer());
        producer.initTransactions();
        var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
        var source = new TopicPartition(args[1], 0);
        consumer.assign(List.of(source));
        for (int round = 1; ; round++) {
            long from = consumer.position(source);
            var records = consumer.poll(Duration.ofSeconds(1));
            if (records.isEmpty()) {
                if (from == consumer.endOffsets(List.of(source)).get(source)) {
                    return;
                }
                continue;
            }
            producer.beginTransaction();
            records.forEach(it -> producer.send(new ProducerRecord<>(args[2], it.value())));
            producer.sendOffsetsToTransaction(records.nextOffsets(), consumer.groupMetadata());
            producer.flush();
            if (round % 3 == 0) {
                producer.abortTransaction();
                consumer.seek(source, from);
            } else {
                producer.commitTransaction();
            }
        }
    }
}
