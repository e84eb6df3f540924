// Command controllers provides the programs that the tests of `etcdr revert` run beside a real API
// server: `controllers operator FILE` and `controllers kms SOCKET`.
package main

import (
	"log"
	"os"
)

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: controllers operator FILE | kms SOCKET")
	}
	switch os.Args[1] {
	case "operator":
		log.Fatal(runOperator(os.Args[2]))
	case "kms":
		log.Fatal(runPlugin(os.Args[2]))
	default:
		log.Fatalf("unknown program %q", os.Args[1])
	}
}
