import java.util.Map;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.serialization.SimpleStringSchema;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.base.DeliveryGuarantee;
import org.apache.flink.connector.kafka.sink.KafkaRecordSerializationSchema;
import org.apache.flink.connector.kafka.sink.KafkaSink;
import org.apache.flink.connector.kafka.sink.TransactionNamingStrategy;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/**
 * A Flink job that copies a topic, exactly once, until it is killed.
 *
 * usage: FlinkCopy BROKER FROM TO INCREMENTING|POOLING PARALLELISM CHECKPOINTS [CHECKPOINT_TO_GO_ON_FROM]
 */
public class FlinkCopy {
    public static void main(String[] args) throws Exception {
        var settings = Configuration.fromMap(Map.of(
            "parallelism.default", args[4],
            "execution.checkpointing.interval", "300 ms",
            "execution.checkpointing.dir", "file://" + args[5],
            "restart-strategy.type", "fixed-delay",
            "restart-strategy.fixed-delay.attempts", "20",
            "rest.bind-address", "127.0.0.1",
            "jobmanager.bind-host", "127.0.0.1",
            "taskmanager.bind-host", "127.0.0.1"));
        if (args.length > 6) {
            settings.setString("execution.state-recovery.path", "file://" + args[6]);
        }
        var source = KafkaSource.<String>builder()
            .setBootstrapServers(args[0])
            .setTopics(args[1])
            .setGroupId(args[2])
            .setValueOnlyDeserializer(new SimpleStringSchema())
            .build();
        var sink = KafkaSink.<String>builder()
            .setBootstrapServers(args[0])
            .setRecordSerializer(KafkaRecordSerializationSchema.<String>builder()
                .setTopic(args[2]).setValueSerializationSchema(new SimpleStringSchema()).build())
            .setDeliveryGuarantee(DeliveryGuarantee.EXACTLY_ONCE)
            .setTransactionalIdPrefix(args[2])
            .setTransactionNamingStrategy(TransactionNamingStrategy.valueOf(args[3]))
            // Flink's own hour is above transaction.max.timeout.ms. None times out here: Flink has to end them all.
            .setProperty("transaction.timeout.ms", "900000")
            .build();
        var job = StreamExecutionEnvironment.getExecutionEnvironment(settings);
        job.fromSource(source, WatermarkStrategy.noWatermarks(), "from").uid("from").sinkTo(sink).uid("to");
        job.execute("copy");
    }
}
