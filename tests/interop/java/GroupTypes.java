import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.config.ConfigResource;
import org.apache.kafka.common.serialization.*;
import org.apache.kafka.streams.*;
import org.apache.kafka.streams.errors.StreamsUncaughtExceptionHandler.StreamThreadExceptionResponse;
import org.apache.kafka.streams.kstream.*;
import org.apache.kafka.streams.state.Stores;

/**
 * The clients of group_types.sh: the share group "workers" and the streams group "counter". They run in the process of
 * Tools.java, and keep running between the calls of main.
 *
 * Commands: start BOOTSTRAP REPLICAS DIRECTORY, round, replace, move BROKER TOPIC_PATTERN, stop.
 */
public class GroupTypes {
    static final int KEYS = 10;
    static final Queue<Throwable> failures = new ConcurrentLinkedQueue<>();
    static final Set<String> delivered = ConcurrentHashMap.newKeySet();
    static final Set<String> confirmed = ConcurrentHashMap.newKeySet();
    static final Map<String, Long> counts = new HashMap<>();
    static final Deque<KafkaStreams> instances = new ArrayDeque<>();
    static final Deque<Worker> workers = new ArrayDeque<>();
    static String bootstrap, directory;
    static short replicas;
    static int sent, started, partitions = 1;
    static Admin admin;
    static Producer<String, String> producer;
    static Consumer<String, Long> output;

    public static void main(String[] arguments) throws Exception {
        switch (arguments[0]) {
            case "start" -> start(arguments);
            case "round" -> round();
            case "move" -> move(Integer.parseInt(arguments[1]), arguments[2]);
            case "replace" -> {
                removeMembers();
                addMembers();
                admin.createPartitions(Map.of("jobs", NewPartitions.increaseTo(++partitions))).all().get();
            }
            case "stop" -> {
                while (!workers.isEmpty()) removeMembers();
            }
            default -> throw new IllegalArgumentException(arguments[0]);
        }
    }

    static Properties settings(Object... pairs) {
        Properties all = new Properties();
        all.putAll(Map.of("bootstrap.servers", bootstrap, "metadata.max.age.ms", 2000));
        for (int at = 0; at < pairs.length; at += 2) all.put(pairs[at], pairs[at + 1]);
        return all;
    }

    static void configure(String group, String name, String value) throws Exception {
        admin.incrementalAlterConfigs(Map.of(new ConfigResource(ConfigResource.Type.GROUP, group),
            List.of(new AlterConfigOp(new ConfigEntry(name, value), AlterConfigOp.OpType.SET)))).all().get();
    }

    static void start(String[] arguments) throws Exception {
        bootstrap = arguments[1];
        replicas = Short.parseShort(arguments[2]);
        directory = arguments[3];
        admin = Admin.create(settings());
        await("all brokers run", () -> admin.describeCluster().nodes().get().size() == replicas);
        configure("workers", "share.auto.offset.reset", "earliest");
        configure("counter", "streams.num.standby.replicas", "1");
        admin.createTopics(List.of(new NewTopic("jobs", partitions, replicas), new NewTopic("words", 2, replicas),
            new NewTopic("counts", 1, replicas))).all().get();
        producer = new KafkaProducer<>(settings(), new StringSerializer(), new StringSerializer());
        output = new KafkaConsumer<>(settings("isolation.level", "read_committed", "auto.offset.reset", "earliest"),
            new StringDeserializer(), new LongDeserializer());
        output.assign(List.of(new TopicPartition("counts", 0)));
        addMembers();
        addMembers();
    }

    static void addMembers() {
        StreamsBuilder builder = new StreamsBuilder();
        builder.<String, String>stream("words")
            .groupBy((key, word) -> word)
            .count(Materialized.as(Stores.inMemoryKeyValueStore("store")))
            .toStream()
            .to("counts", Produced.with(Serdes.String(), Serdes.Long()));
        started++;
        // The endpoint is only advertised; nothing connects to it.
        KafkaStreams streams = new KafkaStreams(builder.build(), settings("application.id", "counter",
            "group.protocol", "streams", "processing.guarantee", "exactly_once_v2", "replication.factor", (int) replicas,
            "state.dir", directory + "/" + started, "application.server", "instance.invalid:" + started,
            "statestore.cache.max.bytes", 0, "default.key.serde", Serdes.StringSerde.class,
            "default.value.serde", Serdes.StringSerde.class));
        streams.setUncaughtExceptionHandler(failure -> {
            failures.add(failure);
            return StreamThreadExceptionResponse.SHUTDOWN_CLIENT;
        });
        streams.start();
        instances.add(streams);
        workers.add(new Worker());
        workers.getLast().start();
    }

    static void removeMembers() throws Exception {
        instances.remove().close(
            org.apache.kafka.streams.CloseOptions.groupMembershipOperation(
                org.apache.kafka.streams.CloseOptions.GroupMembershipOperation.LEAVE_GROUP));
        workers.getFirst().stopping = true;
        workers.remove().join();
    }

    static final class Worker extends Thread {
        volatile boolean stopping;

        @Override
        public void run() {
            var text = new StringDeserializer();
            try (var consumer = new KafkaShareConsumer<>(settings("group.id", "workers"), text, text)) {
                consumer.subscribe(List.of("jobs"));
                while (!stopping) {
                    List<String> jobs = new ArrayList<>();
                    consumer.poll(Duration.ofMillis(200)).forEach(record -> jobs.add(record.value()));
                    if (!Collections.disjoint(confirmed, jobs)) throw new AssertionError("delivered again: " + jobs);
                    if (delivered.addAll(jobs) && consumer.commitSync().values().stream().allMatch(Optional::isEmpty)) {
                        confirmed.addAll(jobs);
                    }
                }
            } catch (Throwable failure) {
                failures.add(failure);
            }
        }
    }

    static void send() {
        for (int end = sent + 100; sent < end; sent++) {
            producer.send(new ProducerRecord<>("jobs", sent % partitions, null, "job " + sent));
            producer.send(new ProducerRecord<>("words", "key " + sent, "word " + sent % KEYS));
        }
    }

    /** Sends records, and waits until both groups have processed all of them and are stable. */
    static void round() throws Exception {
        send();
        await("every word is counted exactly once", () -> {
            for (var record : output.poll(Duration.ofMillis(100))) {
                long due = counts.merge(record.key(), 1L, Long::sum);
                if (record.value() != due) throw new AssertionError(record + " instead of " + due);
            }
            return counts.size() == KEYS && counts.values().stream().allMatch(count -> count == sent / KEYS);
        });
        await("each instance knows the active and standby tasks of both", () -> instances.stream().allMatch(instance ->
            instance.metadataForAllStreamsClients().stream().filter(it -> it.port() >= started - 1
                && it.topicPartitions().size() == 2).count() == 2
            && instance.metadataForAllStreamsClients().stream().mapToInt(it -> it.standbyTopicPartitions().size()).sum() == 2));
        await("every job is delivered", () -> delivered.size() == sent);
        await("the share group has no lag", () -> {
            var offsets = admin.listShareGroupOffsets(Map.of("workers", new ListShareGroupOffsetsSpec())).all().get();
            return offsets.get("workers").values().stream().filter(it -> it != null && it.lag().equals(Optional.of(0L)))
                .count() == partitions;
        });
    }

    /** Makes a broker the leader of all matching topics, while records are in flight. */
    static void move(int broker, String pattern) throws Exception {
        var names = admin.listTopics(new ListTopicsOptions().listInternal(true)).names().get().stream()
            .filter(name -> name.matches(pattern)).toList();
        if (names.isEmpty()) throw new AssertionError("no topic matches " + pattern);
        send();
        await("broker " + broker + " leads " + pattern, () -> {
            Map<TopicPartition, Optional<NewPartitionReassignment>> moves = new HashMap<>();
            admin.describeTopics(names).allTopicNames().get().forEach((name, topic) -> topic.partitions().forEach(it -> {
                if (it.leader() != null && it.leader().id() == broker) return;
                var order = it.replicas().stream().map(node -> node.id()).sorted(Comparator.comparing(id -> id != broker));
                moves.put(new TopicPartition(name, it.partition()), Optional.of(new NewPartitionReassignment(order.toList())));
            }));
            if (moves.isEmpty()) return true;
            admin.alterPartitionReassignments(moves).all().get();
            admin.electLeaders(ElectionType.PREFERRED, moves.keySet()).partitions().get();
            return false;
        });
    }

    static void await(String what, Callable<Boolean> isDone) throws Exception {
        Exception last = null;
        for (long end = System.currentTimeMillis() + 100_000; System.currentTimeMillis() < end; Thread.sleep(200)) {
            if (!failures.isEmpty()) throw new AssertionError("a client has failed", failures.peek());
            try {
                if (isDone.call()) return;
            } catch (ExecutionException failure) {
                last = failure;
            }
        }
        throw new AssertionError("timed out: " + what, last);
    }
}
