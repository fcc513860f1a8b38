// Transactional producers of franz-go that do as they are told: puppet BROKER NAME. See python/zombies.py.
package main

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"millrace.invalid/interop/check"
)

func main() {
	ctx, broker, name := context.Background(), os.Args[1], os.Args[2]
	producers := map[string]*kgo.Client{}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		words := strings.Fields(lines.Text())
		producer := producers[words[0]]
		var err error
		switch words[1] {
		case "begin":
			producer, err = kgo.NewClient(kgo.SeedBrokers(broker), kgo.DefaultProduceTopic(name), kgo.TransactionalID(name))
			check.Must("client", err)
			producers[words[0]] = producer
			err = producer.BeginTransaction()
		case "next":
			err = producer.BeginTransaction()
		case "send":
			// franz-go requires that buffered records are aborted before the transaction is.
			producer.Produce(ctx, kgo.StringRecord(words[2]), nil)
			err = producer.AbortBufferedRecords(ctx)
		case "write":
			err = producer.ProduceSync(ctx, kgo.StringRecord(words[2])).FirstErr()
		case "commit", "abort":
			err = producer.EndTransaction(ctx, words[1] == "commit")
		default:
			check.Fail("no such move: %s", words[1])
		}
		if err != nil {
			fmt.Println(err)
		} else {
			fmt.Println("ok")
		}
	}
}
