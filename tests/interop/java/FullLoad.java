// The Java producers and the checking consumer group of python/fullload.py.
//
// usage: FullLoad produce BOOTSTRAP TOPIC SAMPLE STOP_FILE PRODUCER_ID
//        FullLoad check BOOTSTRAP TOPIC SAMPLE STOP_FILE
// Each runs until STOP_FILE exists. Record N of a producer is "PRODUCER_ID N LINE", where LINE is line N of the
// endlessly repeated SAMPLE. A producer pauses while STOP_FILE.pause exists.

import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.BitSet;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.ByteArrayDeserializer;
import org.apache.kafka.common.serialization.ByteArraySerializer;

public class FullLoad {
    private static final int MEMBERS = 3;

    private final String bootstrap;
    private final String topic;
    private final byte[][] sample;
    private final Path stopFile;

    /** The numbers of the lines that were read, by producer. */
    private final Map<Integer, BitSet> seen = new HashMap<>();
    /** The first offset that has not been checked, by partition. */
    private final Map<Integer, Long> nextOffsets = new HashMap<>();
    private long duplicates;
    private long bytes;

    private FullLoad(String[] args) throws Exception {
        bootstrap = args[1];
        topic = args[2];
        sample = Files.readAllLines(Path.of(args[3]), StandardCharsets.ISO_8859_1).stream()
            .map(line -> line.getBytes(StandardCharsets.ISO_8859_1))
            .toArray(byte[][]::new);
        stopFile = Path.of(args[4]);
    }

    public static void main(String[] args) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail(error));
        if (args[0].equals("produce")) {
            new FullLoad(args).produce(args[5]);
        } else {
            new FullLoad(args).runGroup();
        }
    }

    private static void fail(Throwable error) {
        error.printStackTrace();
        Runtime.getRuntime().halt(1);
    }

    /** Sends lines with the default settings, and prints their number once all are acknowledged. */
    private void produce(String id) throws InterruptedException {
        int number = 0;
        Map<String, Object> config = Map.of("bootstrap.servers", bootstrap);
        try (var producer = new KafkaProducer<>(config, new ByteArraySerializer(), new ByteArraySerializer())) {
            do {
                byte[] prefix = (id + " " + number + " ").getBytes(StandardCharsets.ISO_8859_1);
                byte[] line = sample[number % sample.length];
                byte[] value = Arrays.copyOf(prefix, prefix.length + line.length);
                System.arraycopy(line, 0, value, prefix.length, line.length);

                producer.send(new ProducerRecord<>(topic, value), (metadata, error) -> {
                    if (error != null) {
                        fail(error);
                    }
                });
                number++;

                while (number % 1000 == 0 && Files.exists(Path.of(stopFile + ".pause"))) {
                    Thread.sleep(100);
                }
            } while (number % 1000 != 0 || !Files.exists(stopFile));
        }
        System.out.println(number);
    }

    /** Runs the members, and then prints what they read as one line of JSON. */
    private void runGroup() throws InterruptedException {
        List<Thread> members = new ArrayList<>();
        for (int index = 0; index < MEMBERS; index++) {
            members.add(new Thread(this::consume));
        }
        members.forEach(Thread::start);
        for (Thread member : members) {
            member.join();
        }

        List<String> producers = new ArrayList<>();
        seen.forEach((id, lines) -> producers.add(
            "\"%d\": {\"lines\": %d, \"end\": %d}".formatted(id, lines.cardinality(), lines.length())));
        System.out.printf("{\"duplicates\": %d, \"bytes\": %d, \"producers\": {%s}}%n",
            duplicates, bytes, String.join(", ", producers));
    }

    private void consume() {
        // Large fetches let three members keep up with many producers.
        Map<String, Object> config = Map.of(
            "bootstrap.servers", bootstrap,
            "group.id", topic,
            "auto.offset.reset", "earliest",
            "auto.commit.interval.ms", 500,
            "max.poll.records", 10_000,
            "max.partition.fetch.bytes", 50 << 20,
            "receive.buffer.bytes", -1);
        try (var consumer = new KafkaConsumer<>(config, new ByteArrayDeserializer(), new ByteArrayDeserializer())) {
            consumer.subscribe(List.of(topic));
            while (!Files.exists(stopFile)) {
                var records = consumer.poll(Duration.ofMillis(200));
                records.partitions().forEach(partition -> check(partition.partition(), records.records(partition)));
            }
        }
    }

    private synchronized void check(int partition, List<ConsumerRecord<byte[], byte[]>> records) {
        long next = nextOffsets.getOrDefault(partition, 0L);
        for (var record : records) {
            if (record.offset() > next) {
                throw new IllegalStateException("partition " + partition + " lacks offset " + next);
            }
            // An offset that is delivered again after a rebalance is still stored only once.
            if (record.offset() == next) {
                checkLine(record.value());
                next++;
            }
        }
        nextOffsets.put(partition, next);
    }

    private void checkLine(byte[] value) {
        int position = 0;
        int id = 0;
        for (; value[position] != ' '; position++) {
            id = id * 10 + value[position] - '0';
        }
        int number = 0;
        for (position++; value[position] != ' '; position++) {
            number = number * 10 + value[position] - '0';
        }

        byte[] line = sample[number % sample.length];
        if (!Arrays.equals(value, position + 1, value.length, line, 0, line.length)) {
            throw new IllegalStateException("line " + number + " of producer " + id + " differs from the sample");
        }

        BitSet lines = seen.computeIfAbsent(id, unused -> new BitSet());
        if (lines.get(number)) {
            duplicates++;
        }
        lines.set(number);
        bytes += value.length;
    }
}
