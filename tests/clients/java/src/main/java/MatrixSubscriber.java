import com.google.api.core.ApiFuture;
import com.google.api.core.ApiFutures;
import com.google.api.core.ApiService;
import com.google.api.gax.core.NoCredentialsProvider;
import com.google.api.gax.grpc.GrpcTransportChannel;
import com.google.api.gax.rpc.FixedTransportChannelProvider;
import com.google.cloud.pubsub.v1.AckResponse;
import com.google.cloud.pubsub.v1.MessageReceiverWithAckResponse;
import com.google.cloud.pubsub.v1.Subscriber;
import com.google.pubsub.v1.ProjectSubscriptionName;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelBuilder;
import java.util.Arrays;

/** A subscriber with default settings. docs/contributing/fault-matrix.md describes its arguments and output. */
public final class MatrixSubscriber {
  public static void main(String[] arguments) throws InterruptedException {
    ManagedChannel channel = ManagedChannelBuilder.forTarget(System.getenv("PUBSUB_EMULATOR_HOST")).usePlaintext().build();
    for (String id : Arrays.copyOfRange(arguments, 1, arguments.length)) {
      Subscriber subscriber =
          Subscriber.newBuilder(ProjectSubscriptionName.of(arguments[0], id), receiver(id))
              .setChannelProvider(FixedTransportChannelProvider.create(GrpcTransportChannel.create(channel)))
              .setCredentialsProvider(NoCredentialsProvider.create())
              .build();
      subscriber.addListener(
          new ApiService.Listener() {
            @Override
            public void failed(ApiService.State from, Throwable failure) {
              report("stopped", id, failure);
            }
          },
          Runnable::run);
      subscriber.startAsync();
    }
    Thread.currentThread().join();
  }

  private static MessageReceiverWithAckResponse receiver(String id) {
    return (message, consumer) -> {
      String number = message.getData().toStringUtf8().trim();
      report("received", id, number);
      ApiFuture<AckResponse> result = consumer.ack();
      ApiFutures.transform(
          result,
          response -> {
            if (response == AckResponse.SUCCESSFUL) {
              report("acked", id, number);
            }
            return response;
          },
          Runnable::run);
    };
  }

  private static void report(String event, String id, Object detail) {
    System.out.println(event + " " + id + " " + detail);
  }
}
