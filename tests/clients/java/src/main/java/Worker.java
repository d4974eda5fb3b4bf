import com.google.api.gax.batching.FlowControlSettings;
import com.google.api.gax.core.NoCredentialsProvider;
import com.google.api.gax.grpc.GrpcTransportChannel;
import com.google.api.gax.rpc.FixedTransportChannelProvider;
import com.google.cloud.pubsub.v1.MessageReceiver;
import com.google.cloud.pubsub.v1.Subscriber;
import com.google.cloud.pubsub.v1.SubscriptionAdminClient;
import com.google.cloud.pubsub.v1.SubscriptionAdminSettings;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import java.io.IOException;
import java.time.Duration;
import java.util.Scanner;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

/** A worker of the subscriber matrix. See matrix/worker.py for its commands and output. */
public final class Worker {
  /** The arguments are the subscription, the limit, the streams and the ack deadline. */
  public static void main(String[] arguments) throws IOException {
    loadClasses(arguments);
    ManagedChannel channel = connect();
    Subscriber subscriber = build(channel, arguments);

    System.out.println("ready");
    for (Scanner commands = new Scanner(System.in); commands.hasNextLine(); ) {
      if (commands.nextLine().equals("start")) {
        subscriber.startAsync().awaitRunning();
      } else {
        subscriber.stopAsync().awaitTerminated();
        subscriber = build(channel, arguments);
      }
    }
  }

  /** The first call takes seconds of CPU time, which all workers would need at their start. */
  private static void loadClasses(String[] arguments) throws IOException {
    ManagedChannel channel = connect();
    SubscriptionAdminSettings settings =
        SubscriptionAdminSettings.newBuilder()
            .setTransportChannelProvider(provider(channel))
            .setCredentialsProvider(NoCredentialsProvider.create())
            .build();
    try (SubscriptionAdminClient client = SubscriptionAdminClient.create(settings)) {
      client.getSubscription(subscription(arguments));
    }
    channel.shutdownNow();
  }

  private static ManagedChannel connect() {
    String address = System.getenv("PUBSUB_EMULATOR_HOST");
    return ManagedChannelBuilder.forTarget(address).usePlaintext().build();
  }

  private static FixedTransportChannelProvider provider(ManagedChannel channel) {
    return FixedTransportChannelProvider.create(GrpcTransportChannel.create(channel));
  }

  private static String subscription(String[] arguments) {
    return "projects/shop/subscriptions/" + arguments[0];
  }

  private static Subscriber build(ManagedChannel channel, String[] arguments) {
    Subscriber.Builder builder =
        Subscriber.newBuilder(subscription(arguments), receiver())
            .setChannelProvider(provider(channel))
            .setCredentialsProvider(NoCredentialsProvider.create());

    long limit = Long.parseLong(arguments[1]);
    if (limit > 0) {
      builder.setFlowControlSettings(
          FlowControlSettings.newBuilder().setMaxOutstandingElementCount(limit).build());
    }

    int streams = Integer.parseInt(arguments[2]);
    if (streams > 0) {
      builder.setParallelPullCount(streams);
    }

    long deadline = Long.parseLong(arguments[3]);
    if (deadline > 0) {
      builder.setMaxDurationPerAckExtensionDuration(Duration.ofSeconds(deadline));
    }
    return builder.build();
  }

  private static MessageReceiver receiver() {
    return (message, consumer) -> {
      String job = message.getAttributesOrThrow("job");
      long seconds = Long.parseLong(message.getAttributesOrThrow("seconds"));
      System.out.println("run " + job + " " + Subscriber.getDeliveryAttempt(message));

      Runnable finish =
          () -> {
            System.out.println("done " + job);
            consumer.ack();
          };
      CompletableFuture.delayedExecutor(seconds, TimeUnit.SECONDS, Runnable::run).execute(finish);
    };
  }
}
