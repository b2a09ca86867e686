import java.io.*;
import java.net.*;
import java.util.concurrent.locks.LockSupport;

/** Answers one client's INCR commands, beside 500 threads that wake once a second. */
class Threads {
    public static void main(String[] arguments) throws IOException {
        for (int i = 0; i < 500; i++) {
            new Thread(() -> {
                while (true) LockSupport.parkNanos(1_000_000_000);
            }).start();
        }

        Socket client = new ServerSocket(6379).accept();
        var lines = new BufferedReader(new InputStreamReader(client.getInputStream()));
        long count = 0;
        for (String line; (line = lines.readLine()) != null; ) {
            if (line.equals("INCR")) client.getOutputStream().write((":" + ++count + "\r\n").getBytes());
        }
    }
}
