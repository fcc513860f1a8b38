import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.dataformat.yaml.YAMLMapper;
import java.io.File;
import java.io.StringReader;
import java.nio.ByteBuffer;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.GroupState;
import org.apache.kafka.common.serialization.*;

/**
 * Runs the settings of OpenMessaging Benchmark files with a fixed number of records, and verifies the result.
 *
 * <p>usage: OpenMessaging BOOTSTRAP RECORDS DRIVER WORKLOAD [DRIVER WORKLOAD ...]
 */
public class OpenMessaging {
    final String bootstrap, topic;
    final int records;
    final JsonNode driver, workload;
    final AtomicReference<Exception> failure = new AtomicReference<>();
    final AtomicInteger commits = new AtomicInteger();
    volatile boolean isClosing;

    OpenMessaging(String[] args, int at) throws Exception {
        bootstrap = args[0];
        records = Integer.parseInt(args[1]);
        driver = new YAMLMapper().readTree(new File(args[at]));
        workload = new YAMLMapper().readTree(new File(args[at + 1]));
        topic = driver.required("name").asText() + "-" + workload.required("name").asText();
    }

    public static void main(String[] args) throws Exception {
        for (int at = 2; at < args.length; at += 2) new OpenMessaging(args, at).run();
    }

    int count(String name) {
        return workload.required(name).asInt();
    }

    Map<String, String> section(String name) throws Exception {
        var properties = new Properties();
        properties.load(new StringReader(driver.required(name).asText()));
        var map = new HashMap<String, String>();
        for (String key : properties.stringPropertyNames()) map.put(key, properties.getProperty(key));
        return map;
    }

    Map<String, Object> client(String name) throws Exception {
        var all = new HashMap<String, Object>(section("commonConfig"));
        all.putAll(section(name));
        all.put("bootstrap.servers", bootstrap);
        return all;
    }

    void await(String what, Callable<Boolean> isDone) throws Exception {
        long deadline = System.nanoTime() + TimeUnit.MINUTES.toNanos(2);
        for (ExecutionException last = null; ; Thread.sleep(100)) {
            if (failure.get() != null) throw failure.get();
            try {
                if (isDone.call()) return;
            } catch (ExecutionException error) {
                last = error;
            }
            if (System.nanoTime() > deadline) throw new AssertionError(topic + ": timed out waiting for " + what, last);
        }
    }

    void run() throws Exception {
        var deliveries = new TreeMap<String, AtomicIntegerArray>();
        var threads = new ArrayList<Thread>();
        try (var admin = Admin.create(client("commonConfig"))) {
            var created = new NewTopic(topic, count("partitionsPerTopic"), driver.required("replicationFactor").shortValue());
            admin.createTopics(List.of(created.configs(section("topicConfig")))).all().get();
            for (int index = 0; index < count("subscriptionsPerTopic"); index++) {
                String group = topic + "-" + index;
                deliveries.put(group, new AtomicIntegerArray(records));
                for (int member = 0; member < count("consumerPerSubscription"); member++) {
                    threads.add(new Thread(() -> consume(group, deliveries.get(group))));
                }
            }
            threads.forEach(Thread::start);
            await("stable groups", () -> admin.describeConsumerGroups(deliveries.keySet()).all().get().values().stream()
                .allMatch(it -> it.groupState() == GroupState.STABLE && it.members().size() == count("consumerPerSubscription")));
            produce();
            for (String group : deliveries.keySet()) {
                await("the commits of " + group, () -> admin.listConsumerGroupOffsets(group).partitionsToOffsetAndMetadata()
                    .get().values().stream().mapToLong(OffsetAndMetadata::offset).sum() == records);
            }
        } finally {
            isClosing = true;
            for (Thread thread : threads) thread.join();
        }
        deliveries.forEach((group, times) -> {
            for (int number = 0; number < records; number++) {
                if (times.get(number) != 1) throw new AssertionError(group + " read record " + number + " " + times.get(number) + " times");
            }
        });
        System.out.println(topic + ": " + records + " records verified, " + commits + " commits");
    }

    byte[] payload(int number) {
        byte[] value = new byte[count("messageSize")];
        Arrays.fill(value, (byte) number);
        return ByteBuffer.wrap(value).putInt(number).array();
    }

    void produce() throws Exception {
        var producers = new ArrayList<KafkaProducer<String, byte[]>>();
        for (int index = 0; index < count("producersPerTopic"); index++) {
            producers.add(new KafkaProducer<>(client("producerConfig"), new StringSerializer(), new ByteArraySerializer()));
        }
        long start = System.nanoTime(), rate = count("producerRate");
        for (int number = 0; number < records; number++) {
            if (rate > 0) TimeUnit.NANOSECONDS.sleep(start + number * 1_000_000_000L / rate - System.nanoTime());
            producers.get(number % producers.size())
                .send(new ProducerRecord<>(topic, payload(number)), (metadata, error) -> failure.compareAndSet(null, error));
        }
        producers.forEach(KafkaProducer::close);
    }

    void consume(String group, AtomicIntegerArray deliveries) {
        try {
            var settings = client("consumerConfig");
            settings.put("group.id", group);
            try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new ByteArrayDeserializer())) {
                consumer.subscribe(List.of(topic));
                while (!isClosing) {
                    var polled = consumer.poll(Duration.ofMillis(100));
                    for (var record : polled) {
                        int number = ByteBuffer.wrap(record.value()).getInt();
                        if (!Arrays.equals(record.value(), payload(number))) throw new IllegalStateException("corrupt: " + record);
                        deliveries.incrementAndGet(number);
                    }
                    if (polled.isEmpty()) continue;
                    commits.incrementAndGet();
                    consumer.commitAsync(polled.nextOffsets(), (offsets, error) -> failure.compareAndSet(null, error));
                }
            }
        } catch (Exception error) {
            failure.compareAndSet(null, error);
        }
    }
}
