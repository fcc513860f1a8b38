import java.util.HashMap;
import java.util.Map;
import java.util.Scanner;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.consumer.OffsetAndMetadata;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** Transactional producers that do as they are told: Puppet BROKER NAME. See python/zombies.py. */
public class Puppet {
    public static void main(String[] args) {
        String name = args[1];
        Map<String, Object> settings = Map.of("bootstrap.servers", args[0], "transactional.id", name, "group.id", name);
        var group = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer()).groupMetadata();
        var producers = new HashMap<String, KafkaProducer<String, String>>();
        for (var lines = new Scanner(System.in); lines.hasNextLine();) {
            String[] words = lines.nextLine().split(" ");
            var producer = producers.computeIfAbsent(
                words[0], who -> new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer()));
            try {
                switch (words[1]) {
                    case "begin" -> {
                        producer.initTransactions();
                        producer.beginTransaction();
                    }
                    case "next" -> producer.beginTransaction();
                    case "send" -> producer.send(new ProducerRecord<>(name, words[2]));
                    case "write" -> producer.send(new ProducerRecord<>(name, words[2])).get();
                    case "offset" -> producer.sendOffsetsToTransaction(
                        Map.of(new TopicPartition(name, 0), new OffsetAndMetadata(Long.parseLong(words[2]))), group);
                    case "commit" -> producer.commitTransaction();
                    case "abort" -> producer.abortTransaction();
                    default -> throw new IllegalArgumentException(words[1]);
                }
                System.out.println("ok");
            } catch (Exception error) {
                System.out.println(error + ": " + error.getCause());
            }
        }
    }
}
