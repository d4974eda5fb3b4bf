import com.google.protobuf.DescriptorProtos.FileDescriptorSet;
import com.google.protobuf.Descriptors.FileDescriptor;
import com.google.protobuf.DynamicMessage;
import com.google.protobuf.util.JsonFormat;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.nio.charset.StandardCharsets;
import java.util.Base64;
import java.util.HashMap;
import org.apache.avro.Schema;
import org.apache.avro.generic.GenericDatumReader;
import org.apache.avro.io.DecoderFactory;

/** Reads lines of "kind,schema,message", the last two in base64, and prints whether the Java libraries accept each. */
public class Reference {
  public static void main(String[] arguments) {
    new BufferedReader(new InputStreamReader(System.in)).lines().forEach(line -> {
      String[] parts = line.split(",", -1);
      try {
        System.out.println(accepts(parts[0], Base64.getDecoder().decode(parts[1]), Base64.getDecoder().decode(parts[2])));
      } catch (Exception | OutOfMemoryError rejected) {
        System.out.println(false);
      }
    });
  }

  static boolean accepts(String kind, byte[] definition, byte[] message) throws Exception {
    String text = new String(message, StandardCharsets.UTF_8);
    if (kind.startsWith("avro")) {
      Schema schema = new Schema.Parser().parse(new String(definition, StandardCharsets.UTF_8));
      if (kind.equals("avro json")) {
        new GenericDatumReader<>(schema).read(null, DecoderFactory.get().jsonDecoder(schema, text));
      } else if (kind.equals("avro binary")) {
        var decoder = DecoderFactory.get().binaryDecoder(message, null);
        new GenericDatumReader<>(schema).read(null, decoder);
        return decoder.isEnd();
      }
      return true;
    }
    var files = new HashMap<String, FileDescriptor>();
    FileDescriptor last = null;
    for (var file : FileDescriptorSet.parseFrom(definition).getFileList()) {
      last = FileDescriptor.buildFrom(file, file.getDependencyList().stream().map(files::get).toArray(FileDescriptor[]::new));
      files.put(file.getName(), last);
    }
    var type = last.findMessageTypeByName("M");
    var builder = DynamicMessage.newBuilder(type);
    JsonFormat.parser().usingTypeRegistry(JsonFormat.TypeRegistry.newBuilder().add(type).build()).merge(text, builder);
    return builder.isInitialized();
  }
}
