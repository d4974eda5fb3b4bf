package main

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"strconv"

	"cloud.google.com/go/pubsub/v2/apiv1/pubsubpb"
)

// payload is JSON of the requested size. Its text is random, so that a broker gains little by compressing it.
func payload(random *rand.ChaCha8) []byte {
	const frame = `{"id":%d,"text":"%s"}`
	noise := make([]byte, max(*size-len(frame)-2, 0)*3/4)
	must(random.Read(noise))
	return fmt.Appendf(nil, frame, 100_000+random.Uint64()%900_000, base64.RawURLEncoding.EncodeToString(noise))
}

// publish sends this worker's share of the batches. Each message has a unique attribute, `id`.
func publish(c connection, worker int64) {
	random := rand.NewChaCha8([32]byte{byte(worker)})
	payloads := make([][]byte, *batch)
	for index := range payloads {
		payloads[index] = payload(random)
	}

	for first := worker * *batch; first < *messages; first += int64(*workers) * *batch {
		var list []*pubsubpb.PubsubMessage
		for number := first; number < min(first+*batch, *messages); number++ {
			message := &pubsubpb.PubsubMessage{Data: payloads[number-first]}
			message.Attributes = map[string]string{"id": strconv.FormatInt(number, 10)}
			if *mixed {
				message.OrderingKey = strconv.FormatInt(number%*keys, 10)
			} else if *keys > 0 {
				message.OrderingKey = strconv.FormatInt(first / *batch % *keys, 10)
			}
			list = append(list, message)
		}

		if *via == "rest" {
			c.post("publish", must(json.Marshal(map[string]any{"messages": list})))
		} else {
			must(c.publisher.Publish(ctx, &pubsubpb.PublishRequest{Topic: *resource, Messages: list}))
		}
		responses.Add(1)
	}
}
