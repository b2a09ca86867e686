// Applies a workload, waits until it is ready, lists its tasks, and deletes it. It needs the image busybox:1.
//
//	examples/api/go/build.sh target/tour
//	DRAY_SERVER=192.0.2.1:7000 DRAY_CERT_DIR=/var/lib/dray/local/admin target/tour
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"io"
	"log"
	"os"
	"path/filepath"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	dray "example.com/dray/v1"
)

const manifest = `
apiVersion: dray/v1
kind: Workload
metadata: { name: hello-go }
spec:
  update: { minReady: 0s }
  template:
    containers:
      - image: busybox:1
        command: [sh, -c, "trap 'exit 0' TERM; while true; do sleep 1 & wait; done"]
`

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	server, _, _ := strings.Cut(os.Getenv("DRAY_SERVER"), ",")
	conn := must(grpc.Dial(server, grpc.WithTransportCredentials(certificates(os.Getenv("DRAY_CERT_DIR")))))
	defer conn.Close()
	workloads := dray.NewWorkloadServiceClient(conn)

	applying := must(dray.NewApplyServiceClient(conn).Apply(ctx, &dray.ApplyRequest{Manifests: manifest}))
	for response, err := applying.Recv(); err != io.EOF; response, err = applying.Recv() {
		fmt.Println(must(response, err).GetResult().GetWorkload().GetChange())
	}
	must(workloads.WaitWorkload(ctx, &dray.WaitWorkloadRequest{Name: "hello-go"}))
	tasks := must(dray.NewTaskServiceClient(conn).ListTasks(ctx, &dray.ListTasksRequest{Filter: "workload=hello-go"}))
	for _, task := range tasks.Items {
		fmt.Println(task.Metadata.Name, "runs on", task.Node)
	}

	must(workloads.DeleteWorkload(ctx, &dray.DeleteWorkloadRequest{Name: "hello-go"}))
	must(workloads.WaitWorkload(ctx, &dray.WaitWorkloadRequest{Name: "hello-go", Condition: "Deleted"}))
	_, err := workloads.GetWorkload(ctx, &dray.GetWorkloadRequest{Name: "hello-go"})
	fmt.Println("after the deletion:", status.Code(err), reason(err))
}

// certificates loads a user's certificate. The server must have one for the IP address that is dialed.
func certificates(dir string) credentials.TransportCredentials {
	own := must(tls.LoadX509KeyPair(filepath.Join(dir, "cert.pem"), filepath.Join(dir, "key.pem")))
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile(filepath.Join(dir, "ca.pem"))))
	return credentials.NewTLS(&tls.Config{Certificates: []tls.Certificate{own}, RootCAs: roots})
}

// reason returns the stable reason of an error, such as NOT_FOUND.
func reason(err error) string {
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok {
			return info.Reason
		}
	}
	return ""
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
