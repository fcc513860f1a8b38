// A worker of a share group with franz-go. python/queues.py describes what it does.
//
// usage: share BOOTSTRAP GROUP TOPIC
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
)

func main() {
	client, err := kgo.NewClient(kgo.SeedBrokers(strings.Split(os.Args[1], ",")...), kgo.ShareGroup(os.Args[2]),
		kgo.ConsumeTopics(os.Args[3]), kgo.ShareAckCallback(func(_ *kgo.Client, results kgo.ShareAckResults) {
			for _, result := range results {
				if result.Err != nil {
					log.Fatal(result.Err)
				}
			}
		}))
	if err != nil {
		log.Fatal(err)
	}
	for {
		fetches := client.PollFetches(context.Background())
		fetches.EachError(func(_ string, _ int32, err error) { log.Fatal(err) })
		for _, record := range fetches.Records() {
			kind, _, _ := strings.Cut(string(record.Value), "-")
			switch {
			case kind == "reject":
				record.Ack(kgo.AckReject)
			case kind == "poison" || kind == "retry" && record.DeliveryCount() == 1:
				record.Ack(kgo.AckRelease)
			default:
				record.Ack(kgo.AckAccept)
			}
		}
		if err := client.FlushAcks(context.Background()); err != nil {
			log.Fatal(err)
		}
		for _, record := range fetches.Records() {
			fmt.Println("confirmed", string(record.Value), record.DeliveryCount())
		}
	}
}
