import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/**
 * Producers with the default settings: Senders BOOTSTRAP TOPIC COUNT.
 *
 * Each line of the standard input has the number of a producer, a space, and the value to send.
 */
public class Senders {
    public static void main(String[] arguments) throws Exception {
        List<KafkaProducer<String, String>> producers = new ArrayList<>();
        while (producers.size() < Integer.parseInt(arguments[2])) {
            producers.add(new KafkaProducer<>(
                    Map.of("bootstrap.servers", arguments[0]), new StringSerializer(), new StringSerializer()));
        }

        var input = new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8));
        input.lines().forEach(line -> {
            String[] parts = line.split(" ", 2);
            producers.get(Integer.parseInt(parts[0])).send(new ProducerRecord<>(arguments[1], parts[1]));
        });
        producers.forEach(KafkaProducer::close);
    }
}
