// The producers and the verifiers of python/endurance.py. They share a process, so the verifiers know what was acknowledged.
//
// usage: Endurance CLIENT_PROPERTIES DIRECTORY
// The producers wait while DIRECTORY has a file `pause`, and finish when it has a file `stop`. The program ends when all records
// are verified. Each line of its output is either a JSON object of counters, or FAILED and a violation.

import java.nio.ByteBuffer;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.*;
import java.util.concurrent.*;
import java.util.concurrent.atomic.*;
import java.util.stream.*;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.clients.consumer.*;
import org.apache.kafka.clients.producer.*;
import org.apache.kafka.common.KafkaException;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.RetriableException;
import org.apache.kafka.common.serialization.*;

public class Endurance {
    static final int PARTITIONS = 3;
    static final int RECORD_BYTES = 1000;
    /** A producer writes this many records to each partition in one round. A transaction is one round. */
    static final int ROUND = 128;
    static final int KEYS = ROUND * Long.SIZE;
    /** A producer slows down while its topic has more records than this, because only verified ones are deleted. */
    static final long BACKLOG_MAX = 400_000;
    static final int REPORTS_MAX = 10;
    static final byte[] NOISE = new byte[1 << 20];

    static final Properties COMMON = new Properties();
    static final Map<String, AtomicLong> COUNTERS = new ConcurrentSkipListMap<>();
    static final List<Thread> THREADS = new ArrayList<>();
    static Path directory;
    static Admin admin;

    static long count(String name, long amount) {
        return COUNTERS.computeIfAbsent(name, unused -> new AtomicLong()).addAndGet(amount);
    }

    static void fail(String violation, Object details) {
        String subject = Thread.currentThread().getName() + ": " + violation;
        if (count("violations of " + subject, 1) <= REPORTS_MAX) {
            System.out.println("FAILED " + subject + ": " + details);
        }
    }

    interface Step {
        /** Returns true when the work is finished. */
        boolean run() throws Exception;
    }

    /** Repeats a step on a new thread, also after it has failed. */
    static Thread repeat(String name, Step step) {
        var thread = new Thread(() -> {
            while (true) {
                try {
                    if (step.run()) {
                        return;
                    }
                } catch (Exception error) {
                    System.err.println(name + ": " + error);
                    if (!(error instanceof RetriableException || error.getCause() instanceof RetriableException)) {
                        fail("unexpected error", error);
                    }
                    java.util.concurrent.locks.LockSupport.parkNanos(1_000_000_000);
                }
            }
        }, name);
        THREADS.add(thread);
        thread.start();
        return thread;
    }

    static Properties config(Map<String, Object> settings) {
        var config = new Properties();
        config.putAll(COMMON);
        config.putAll(settings);
        return config;
    }

    /** The start of a value. `required` is the writer's last round that must be visible before this one. */
    record Header(int writer, long round, int index, long required) {
        static Header of(ByteBuffer value) {
            return new Header(value.getInt(), value.getLong(), value.getInt(), value.getLong());
        }

        long number() {
            return round * ROUND + index;
        }

        /** Each set of keys is written half as often as the previous one, so some values outlive many compactions. */
        int key() {
            return Long.numberOfTrailingZeros(round + 1) * ROUND + index;
        }

        ByteBuffer payload(int partition) {
            int start = Math.floorMod(number() * 7919 + writer * PARTITIONS + partition, NOISE.length - RECORD_BYTES);
            return ByteBuffer.wrap(NOISE, start, RECORD_BYTES - 2 * (Integer.BYTES + Long.BYTES));
        }

        byte[] value(int partition) {
            return ByteBuffer.allocate(RECORD_BYTES).putInt(writer).putLong(round).putInt(index).putLong(required)
                .put(payload(partition)).array();
        }
    }

    static class Topic {
        final String name;
        final List<TopicPartition> partitions;
        final List<Writer> writers = new ArrayList<>();
        final List<SequenceReader> readers = new ArrayList<>();
        final AtomicLongArray starts = new AtomicLongArray(PARTITIONS);

        Topic(String name) {
            this.name = name;
            partitions = IntStream.range(0, PARTITIONS).mapToObj(index -> new TopicPartition(name, index)).toList();
        }

        boolean isWritten() {
            return writers.stream().noneMatch(writer -> writer.thread.isAlive());
        }

        /** This is the topic's only retention, which therefore never overtakes a reader. */
        boolean deleteVerified() throws Exception {
            Thread.sleep(1000);
            boolean isLast = readers.stream().noneMatch(reader -> reader.thread.isAlive());
            var deletions = new HashMap<TopicPartition, RecordsToDelete>();
            for (var partition : partitions) {
                int index = partition.partition();
                // A new replica recognizes a retried batch only if the original is still in the log.
                var limits = LongStream.concat(readers.stream().mapToLong(reader -> reader.positions.get(index)),
                    writers.stream().mapToLong(writer -> writer.acknowledged.get(index)));
                deletions.put(partition, RecordsToDelete.beforeOffset(limits.min().orElseThrow()));
            }

            try {
                admin.deleteRecords(deletions, new DeleteRecordsOptions().timeoutMs(10_000)).all().get();
            } catch (ExecutionException error) {
                // A new leader refuses the offsets until its high watermark has reached them.
                System.err.println(name + " is not trimmed: " + error);
                return false;
            }
            deletions.forEach((partition, deletion) -> starts.set(partition.partition(), deletion.beforeOffset()));
            return isLast;
        }
    }

    /** An idempotent producer that retries forever, so every record that it sends must arrive. */
    static class Writer {
        final Topic topic;
        final int id;
        final String name;
        final AtomicLongArray acknowledged = new AtomicLongArray(PARTITIONS);
        final Properties config;
        KafkaProducer<Integer, byte[]> producer;
        Thread thread;
        long round;
        volatile long required = -1;

        Writer(Topic topic) {
            this.topic = topic;
            id = topic.writers.size();
            name = topic.name + "-writer-" + id;
            config = config(Map.of("client.id", name, "batch.size", 64 << 10, "buffer.memory", 16L << 20,
                "delivery.timeout.ms", Integer.MAX_VALUE, "max.block.ms", Integer.MAX_VALUE));
            topic.writers.add(this);
        }

        boolean step() throws Exception {
            boolean isStopping = Files.exists(directory.resolve("stop"));
            if (isStopping && required == round - 1) {
                finish();
                return true;
            }

            boolean isPaused = !isStopping && Files.exists(directory.resolve("pause"));
            if (isPaused || backlog() > BACKLOG_MAX) {
                Thread.sleep(500);
                count("waited ms " + name, 500);
            }
            if (!isPaused) {
                writeRound();
                round++;
            }
            return false;
        }

        long backlog() {
            return IntStream.range(0, PARTITIONS).mapToLong(index -> acknowledged.get(index) - topic.starts.get(index)).sum();
        }

        void connect() {
            producer = new KafkaProducer<>(config, new IntegerSerializer(), new ByteArraySerializer());
        }

        void writeRound() {
            if (producer == null) {
                connect();
            }
            sendRound();
            required = round;
            count("progress " + name, 1);
        }

        void sendRound() {
            for (int partition = 0; partition < PARTITIONS; partition++) {
                for (int index = 0; index < ROUND; index++) {
                    var header = new Header(id, round, index, required);
                    producer.send(new ProducerRecord<>(topic.name, partition, header.key(), header.value(partition)), this::onResult);
                }
            }
            count("bytes", PARTITIONS * ROUND * RECORD_BYTES);
        }

        void onResult(RecordMetadata result, Exception error) {
            if (error == null) {
                acknowledged.accumulateAndGet(result.partition(), result.offset(), Math::max);
            } else if (!(this instanceof TransactionalWriter)) {
                fail("refused record", error);
            }
        }

        boolean isAborted(long round) {
            return false;
        }

        void finish() throws Exception {
            producer.close();
        }
    }

    /** Aborts every fourth round. Each transaction also commits its round as the offset of a group. */
    static class TransactionalWriter extends Writer {
        final Set<Long> abandoned = ConcurrentHashMap.newKeySet();

        TransactionalWriter(Topic topic) {
            super(topic);
            config.putAll(Map.of("transactional.id", name, "max.block.ms", 90_000, "delivery.timeout.ms", 60_000));
        }

        @Override
        boolean isAborted(long round) {
            return round % 4 == 3 || abandoned.contains(round);
        }

        @Override
        @SuppressWarnings("removal")
        void writeRound() {
            boolean mayBeCommitted = false;
            try {
                if (producer == null) {
                    connect();
                    producer.initTransactions();
                }
                producer.beginTransaction();
                sendRound();
                var offsets = Map.of(topic.partitions.get(0), new OffsetAndMetadata(round));
                producer.sendOffsetsToTransaction(offsets, new ConsumerGroupMetadata(name));

                if (isAborted(round)) {
                    producer.flush();
                    producer.abortTransaction();
                    count("aborts", 1);
                } else {
                    mayBeCommitted = true;
                    producer.commitTransaction();
                    required = round;
                    count("commits", 1);
                    count("progress " + name, 1);
                }
            } catch (KafkaException | IllegalStateException error) {
                // The next producer ends the transaction. After a failed commit, either outcome is correct.
                error.printStackTrace();
                count("failed transactions", 1);
                if (!mayBeCommitted) {
                    abandoned.add(round);
                }
                producer.close(Duration.ZERO);
                producer = null;
            }
        }

        @Override
        void finish() throws Exception {
            super.finish();
            var stable = new ListConsumerGroupOffsetsOptions().requireStable(true);
            var offsets = admin.listConsumerGroupOffsets(name, stable).partitionsToOffsetAndMetadata();
            // The client omits an offset whose transaction marker has not arrived yet.
            var offset = offsets.get().get(topic.partitions.get(0));
            if (offset == null) {
                throw new org.apache.kafka.common.errors.TimeoutException("the group has no stable offset");
            }
            if (offset.offset() != required) {
                fail("wrong group offset", offset + " instead of " + required);
            }
        }
    }

    /** The only producer of the compacted topic, so each record's number is also its offset. */
    static class TableWriter extends Writer {
        final Map<Integer, Long> latest = new ConcurrentHashMap<>();

        TableWriter(Topic topic) {
            super(topic);
        }

        @Override
        long backlog() {
            return 0;
        }

        @Override
        void writeRound() {
            for (int index = 0; index < ROUND; index++) {
                var header = new Header(id, round, index, required);
                latest.put(header.key(), header.number());
            }
            super.writeRound();
            producer.flush();
        }
    }

    abstract static class Reader {
        final Topic topic;
        final String name;
        final KafkaConsumer<Integer, ByteBuffer> consumer;

        Reader(Topic topic, String role) {
            this.topic = topic;
            name = topic.name + "-" + role;
            var config = config(Map.of("client.id", name, "isolation.level", "read_committed", "auto.offset.reset", "none",
                "max.poll.records", 20_000, "max.partition.fetch.bytes", 8 << 20, "receive.buffer.bytes", -1));
            consumer = new KafkaConsumer<>(config, new IntegerDeserializer(), new ByteBufferDeserializer());
            consumer.assign(topic.partitions);
            topic.partitions.forEach(partition -> consumer.seek(partition, 0));
        }

        abstract void check(ConsumerRecord<Integer, ByteBuffer> record, Header header);

        static String describe(ConsumerRecord<?, ?> record, Header header) {
            return "partition " + record.partition() + " has " + header + " at offset " + record.offset();
        }

        void poll() {
            try {
                var records = consumer.poll(Duration.ofMillis(500));
                for (var record : records) {
                    var header = Header.of(record.value());
                    if (record.key() != header.key() || !record.value().equals(header.payload(record.partition()))) {
                        fail("changed record", describe(record, header));
                    }
                    check(record, header);
                }
                count("progress " + name, records.count());
            } catch (OffsetOutOfRangeException error) {
                fail("lost offsets", error);
                var starts = consumer.beginningOffsets(error.partitions());
                var ends = consumer.endOffsets(error.partitions());
                error.offsetOutOfRangePartitions().forEach((partition, offset) ->
                    consumer.seek(partition, Math.max(starts.get(partition), Math.min(offset, ends.get(partition)))));
            }
        }
    }

    /** Checks that each writer's rounds are complete, in order and visible once. */
    static class SequenceReader extends Reader {
        final AtomicLongArray positions = new AtomicLongArray(PARTITIONS);
        final Header[][] last;
        final long[][] totals;
        Thread thread;

        SequenceReader(Topic topic, String role) {
            super(topic, role);
            last = new Header[topic.writers.size()][PARTITIONS];
            totals = new long[topic.writers.size()][PARTITIONS];
            topic.writers.forEach(writer -> Arrays.fill(last[writer.id], new Header(writer.id, -1, ROUND - 1, -1)));
            topic.readers.add(this);
        }

        @Override
        void check(ConsumerRecord<Integer, ByteBuffer> record, Header header) {
            var previous = last[header.writer][record.partition()];
            if (header.number() <= previous.number()) {
                fail("duplicated or reordered record", describe(record, header) + " after " + previous);
                return;
            }

            boolean startsRound = header.index == 0 && previous.index == ROUND - 1 && previous.round >= header.required;
            if (header.number() != previous.number() + 1 && !startsRound) {
                fail("lost records", describe(record, header) + " after " + previous);
            }
            if (topic.writers.get(header.writer).isAborted(header.round)) {
                fail("visible aborted record", describe(record, header));
            }
            last[header.writer][record.partition()] = header;
            totals[header.writer][record.partition()]++;
        }

        boolean step() throws Exception {
            poll();
            topic.partitions.forEach(partition -> positions.set(partition.partition(), consumer.position(partition)));
            if (!topic.isWritten() || !isAtEnd()) {
                return false;
            }

            for (var writer : topic.writers) {
                if (Arrays.stream(last[writer.id]).anyMatch(header -> header.number() + 1 != (writer.required + 1) * ROUND)) {
                    fail("lost last records", Arrays.toString(last[writer.id]) + " instead of round " + writer.required);
                }
                if (Arrays.stream(totals[writer.id]).distinct().count() > 1) {
                    fail("partitions differ in their records", Arrays.toString(totals[writer.id]));
                }
            }
            return true;
        }

        boolean isAtEnd() throws Exception {
            var ends = offsets(OffsetSpec.latest());
            return IntStream.range(0, PARTITIONS).allMatch(index -> positions.get(index) >= ends[index]);
        }

        long[] offsets(OffsetSpec spec) throws Exception {
            var request = topic.partitions.stream().collect(Collectors.toMap(partition -> partition, partition -> spec));
            var response = admin.listOffsets(request, new ListOffsetsOptions().timeoutMs(10_000)).all().get();
            return topic.partitions.stream().mapToLong(partition -> response.get(partition).offset()).toArray();
        }
    }

    /** Reads the records again once they have left the leader's disk. */
    static class StoreReader extends SequenceReader {
        long[] localStarts;
        long remoteRecords;

        StoreReader(Topic topic) {
            super(topic, "store-reader");
        }

        @Override
        void check(ConsumerRecord<Integer, ByteBuffer> record, Header header) {
            super.check(record, header);
            if (record.offset() < localStarts[record.partition()]) {
                remoteRecords++;
            }
        }

        @Override
        boolean step() throws Exception {
            localStarts = offsets(OffsetSpec.earliestLocal());
            consumer.resume(topic.partitions);
            if (!topic.isWritten()) {
                consumer.pause(topic.partitions.stream().filter(it -> positions.get(it.partition()) >= localStarts[it.partition()]).toList());
            }

            remoteRecords = 0;
            boolean isFinished = super.step();
            count("records from the store", remoteRecords);
            return isFinished;
        }
    }

    /** Reads the compacted topic from its start again and again. A record may be missing only if its key has a later one. */
    static class TableReader extends Reader {
        final TableWriter writer;
        final long[][] found = new long[PARTITIONS][KEYS];

        TableReader(TableWriter writer) {
            super(writer.topic, "reader");
            this.writer = writer;
        }

        @Override
        void check(ConsumerRecord<Integer, ByteBuffer> record, Header header) {
            if (header.number() != record.offset()) {
                fail("lost or duplicated record", describe(record, header));
            }
            found[record.partition()][header.key()] = header.number();
        }

        boolean scan() throws Exception {
            boolean isLast = topic.isWritten();
            for (var partition : topic.partitions) {
                long[] numbers = found[partition.partition()];
                long acknowledged = writer.acknowledged.get(partition.partition());
                Arrays.fill(numbers, -1);
                consumer.assign(List.of(partition));
                consumer.seekToBeginning(List.of(partition));
                while (consumer.position(partition) <= acknowledged) {
                    poll();
                }

                long end = consumer.position(partition);
                writer.latest.forEach((key, number) -> {
                    if (number < end) {
                        count("last values", 1);
                        if (numbers[key] != number) {
                            fail("lost last value", partition + " has " + numbers[key] + " instead of " + number + " for key " + key);
                        }
                    }
                });
            }
            writer.thread.join(10_000);
            return isLast;
        }
    }

    static void printCounters() {
        System.out.println(COUNTERS.entrySet().stream().map(entry -> "\"" + entry.getKey() + "\": " + entry.getValue())
            .collect(Collectors.joining(", ", "{", "}")));
    }

    public static void main(String[] arguments) throws Exception {
        Thread.setDefaultUncaughtExceptionHandler((thread, error) -> fail("ended thread", error));
        COMMON.load(Files.newBufferedReader(Path.of(arguments[0])));
        directory = Path.of(arguments[1]);
        admin = Admin.create(COMMON);
        new Random(0).nextBytes(NOISE);

        var plain = new Topic("plain");
        var moved = new Topic("moved");
        var tiered = new Topic("tiered");
        var transactional = new Topic("transactional");
        var table = new TableWriter(new Topic("table"));
        var writers = List.of(new Writer(plain), new Writer(plain), new Writer(moved), new Writer(tiered),
            new TransactionalWriter(transactional), new TransactionalWriter(transactional), table);
        var topics = List.of(plain, moved, tiered, transactional);
        topics.forEach(topic -> new SequenceReader(topic, "reader"));
        List.of(tiered, transactional).forEach(StoreReader::new);

        for (var writer : writers) {
            count("progress " + writer.name, 0);
            writer.thread = repeat(writer.name, writer::step);
        }
        for (var topic : topics) {
            topic.readers.forEach(reader -> reader.thread = repeat(reader.name, reader::step));
            repeat(topic.name + "-retention", topic::deleteVerified);
        }
        repeat("table-reader", new TableReader(table)::scan);

        for (var thread : THREADS) {
            while (thread.isAlive()) {
                printCounters();
                thread.join(2000);
            }
        }
        printCounters();
        System.exit(0);
    }
}
