// Command backlog prints what Google's Go client reads from Cloud Monitoring, for tests/clients/monitoring/run.py.
package main

import (
	"context"
	"fmt"
	"log"
	"time"

	monitoring "cloud.google.com/go/monitoring/apiv3/v2"
	"cloud.google.com/go/monitoring/apiv3/v2/monitoringpb"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"
)

const prefix = "pubsub.googleapis.com/subscription/"

func main() {
	ctx := context.Background()
	client, err := monitoring.NewMetricClient(ctx)
	must(err)

	newest := func(metric string, aggregation *monitoringpb.Aggregation) *monitoringpb.TypedValue {
		now := time.Now().Truncate(time.Second)
		request := &monitoringpb.ListTimeSeriesRequest{
			Name:        "projects/shop",
			Filter:      fmt.Sprintf(`metric.type=%q AND resource.labels.subscription_id="billing" AND resource.labels.project_id="shop"`, prefix+metric),
			Interval:    &monitoringpb.TimeInterval{StartTime: timestamppb.New(now.Add(-2 * time.Minute)), EndTime: timestamppb.New(now)},
			Aggregation: aggregation,
		}
		series, err := client.ListTimeSeries(ctx, request).Next()
		must(err)
		return series.Points[0].Value
	}

	// KEDA's gcp-pubsub scaler sends these two forms: without an aggregation, and with `aggregation: sum`.
	fmt.Println("backlog", newest("num_undelivered_messages", nil).GetInt64Value())
	sum := &monitoringpb.Aggregation{
		AlignmentPeriod:    durationpb.New(3 * time.Minute),
		PerSeriesAligner:   monitoringpb.Aggregation_ALIGN_DELTA,
		CrossSeriesReducer: monitoringpb.Aggregation_REDUCE_SUM,
	}
	fmt.Println("acknowledged", newest("ack_message_count", sum).GetInt64Value())

	name := "projects/shop/metricDescriptors/" + prefix + "backlog_bytes"
	descriptor, err := client.GetMetricDescriptor(ctx, &monitoringpb.GetMetricDescriptorRequest{Name: name})
	must(err)
	fmt.Println("descriptor", descriptor.MetricKind, descriptor.ValueType, descriptor.Unit)
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
