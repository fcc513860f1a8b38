import java.nio.ByteBuffer;
import java.security.MessageDigest;
import java.time.Duration;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;

/**
 * Reads the partitions of a topic from offset 0, in turn and without end. After each pass it prints the partition,
 * the number of records, and the SHA-256 of their offsets and values.
 *
 * <p>usage: Rereader BOOTSTRAP TOPIC
 */
public class Rereader {
    public static void main(String[] args) throws Exception {
        Map<String, Object> config = Map.of(
                "bootstrap.servers", args[0], "auto.offset.reset", "none", "isolation.level", "read_committed");
        try (var consumer = new KafkaConsumer<>(config, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            int partitions = consumer.partitionsFor(args[1]).size();
            for (int pass = 0; ; pass++) {
                read(consumer, new TopicPartition(args[1], pass % partitions));
                Thread.sleep(300);
            }
        }
    }

    private static void read(KafkaConsumer<byte[], byte[]> consumer, TopicPartition partition) throws Exception {
        consumer.assign(List.of(partition));
        consumer.seek(partition, 0);
        long end = consumer.endOffsets(List.of(partition)).get(partition);
        var digest = MessageDigest.getInstance("SHA-256");
        long count = 0;
        while (consumer.position(partition) < end) {
            for (var record : consumer.poll(Duration.ofMillis(200))) {
                digest.update(ByteBuffer.allocate(Long.BYTES).putLong(record.offset()).array());
                digest.update(record.value());
                count++;
            }
        }
        System.out.println(partition.partition() + " " + count + " " + HexFormat.of().formatHex(digest.digest()));
    }
}
