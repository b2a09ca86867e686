import java.io.*;
import java.net.*;
import java.util.Random;
import java.util.concurrent.locks.LockSupport;

/** Answers one client's INCR commands, and replaces 10 MB per second of 200 MB of objects. */
class Heap {
    public static void main(String[] arguments) throws IOException {
        var objects = new byte[20_000][10_000];
        var random = new Random();
        new Thread(() -> {
            while (true) {
                random.nextBytes(objects[random.nextInt(objects.length)] = new byte[10_000]);
                LockSupport.parkNanos(1_000_000);
            }
        }).start();

        Socket client = new ServerSocket(6379).accept();
        var lines = new BufferedReader(new InputStreamReader(client.getInputStream()));
        long count = 0;
        for (String line; (line = lines.readLine()) != null; ) {
            if (line.equals("INCR")) client.getOutputStream().write((":" + ++count + "\r\n").getBytes());
        }
    }
}
