import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;
import org.testcontainers.kafka.KafkaContainer;
import org.testcontainers.utility.DockerImageName;

/** Starts the image repeatedly with Testcontainers, and uses each broker at once. The argument is the number of starts. */
public class ContainerStarts {
    public static void main(String[] arguments) throws Exception {
        var image = DockerImageName.parse("millrace-testcontainers").asCompatibleSubstituteFor("apache/kafka");
        for (int start = 1; start <= Integer.parseInt(arguments[0]); start++) {
            try (var kafka = new KafkaContainer(image)) {
                kafka.start();
                produce(kafka.getBootstrapServers(), "start " + start);
                System.out.println(consume(kafka.getBootstrapServers()));
            }
        }
    }

    static void produce(String bootstrap, String value) throws Exception {
        Map<String, Object> settings = Map.of("bootstrap.servers", bootstrap);
        try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
            producer.send(new ProducerRecord<>("greetings", value)).get();
        }
    }

    static String consume(String bootstrap) {
        Map<String, Object> settings =
            Map.of("bootstrap.servers", bootstrap, "group.id", "test", "auto.offset.reset", "earliest");
        try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of("greetings"));

            var deadline = Instant.now().plusSeconds(120);
            while (Instant.now().isBefore(deadline)) {
                for (var record : consumer.poll(Duration.ofSeconds(1))) {
                    return record.value();
                }
            }
            throw new AssertionError("the group received no record");
        }
    }
}
