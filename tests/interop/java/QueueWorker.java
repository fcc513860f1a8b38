// A worker of a share group with KafkaShareConsumer. python/queues.py describes what it does. It also renews the lock of
// each "slow" record once if BOOTSTRAP names one broker. With several, the 4.3.1 client can lose a renewal and stop
// returning records (docs/GROUPS.md).
//
// usage: QueueWorker BOOTSTRAP GROUP TOPIC ACQUIRE_MODE

import java.time.Duration;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.common.serialization.StringDeserializer;

public class QueueWorker {
    public static void main(String[] arguments) {
        Map<String, Object> config = Map.of("bootstrap.servers", arguments[0], "group.id", arguments[1],
            "share.acknowledgement.mode", "explicit", "share.acquire.mode", arguments[3], "max.poll.records", 50,
            "fetch.max.wait.ms", 50);
        boolean renews = !arguments[0].contains(",");
        var renewed = new HashSet<String>();
        try (var consumer = new KafkaShareConsumer<>(config, new StringDeserializer(), new StringDeserializer())) {
            consumer.subscribe(List.of(arguments[2]));
            while (true) {
                var lines = new ArrayList<String>();
                for (var record : consumer.poll(Duration.ofMillis(200))) {
                    int count = record.deliveryCount().orElseThrow();
                    var type = switch (record.value().split("-")[0]) {
                        case "reject" -> AcknowledgeType.REJECT;
                        case "poison" -> AcknowledgeType.RELEASE;
                        case "retry" -> count == 1 ? AcknowledgeType.RELEASE : AcknowledgeType.ACCEPT;
                        case "slow" -> renews && renewed.add(record.value()) ? AcknowledgeType.RENEW : AcknowledgeType.ACCEPT;
                        default -> AcknowledgeType.ACCEPT;
                    };
                    consumer.acknowledge(record, type);
                    if (type != AcknowledgeType.RENEW) {
                        lines.add("confirmed " + record.value() + " " + count);
                    }
                }
                for (var error : consumer.commitSync().values()) {
                    if (error.isPresent()) {
                        throw error.get();
                    }
                }
                lines.forEach(System.out::println);
            }
        }
    }
}
