// Prints the records of partition 0 from offset FROM to before END, each as its offset and its value.
//
// usage: read franz|sarama BOOTSTRAP TOPIC FROM END
package main

import (
	"context"
	"fmt"
	"os"
	"strconv"

	"github.com/IBM/sarama"
	"github.com/twmb/franz-go/pkg/kgo"

	"millrace.invalid/interop/check"
)

func main() {
	check.Client = os.Args[1]
	from, err := strconv.ParseInt(os.Args[4], 10, 64)
	check.Must("FROM", err)
	end, err := strconv.ParseInt(os.Args[5], 10, 64)
	check.Must("END", err)

	read := readFranz
	if check.Client == "sarama" {
		read = readSarama
	}
	read(os.Args[2], os.Args[3], from, func(offset int64, value []byte) {
		fmt.Printf("%d %s\n", offset, value)
		if offset+1 >= end {
			os.Exit(0)
		}
	})
}

func readFranz(bootstrap, topic string, from int64, emit func(int64, []byte)) {
	client, err := kgo.NewClient(kgo.SeedBrokers(bootstrap),
		kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{topic: {0: kgo.NewOffset().At(from)}}))
	check.Must("consumer", err)
	for {
		fetches := client.PollFetches(context.Background())
		check.Must("fetch", fetches.Err())
		fetches.EachRecord(func(record *kgo.Record) { emit(record.Offset, record.Value) })
	}
}

func readSarama(bootstrap, topic string, from int64, emit func(int64, []byte)) {
	consumer, err := sarama.NewConsumer([]string{bootstrap}, sarama.NewConfig())
	check.Must("consumer", err)
	partition, err := consumer.ConsumePartition(topic, 0, from)
	check.Must("partition", err)
	for message := range partition.Messages() {
		emit(message.Offset, message.Value)
	}
}
