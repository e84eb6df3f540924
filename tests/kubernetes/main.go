// Command kubernetes uses Kubernetes' own libraries to generate the table of etcdr's decoder, and
// the objects that the decoder is tested with. README.md describes its use.
package main

import (
	"bufio"
	"errors"
	"flag"
	"fmt"
	"os"
)

const (
	tablePath  = "../../restore-engine/src/kubernetes/fields.txt"
	samplePath = "sample.jsonl"
)

func main() {
	seed := flag.Uint64("seed", 0, "the seed of the random values; 0 sets every field")
	flag.Parse()

	var err error
	switch flag.Arg(0) {
	case "update":
		err = update()
	case "table":
		err = printTable()
	case "objects":
		err = printObjects(*seed)
	default:
		err = errors.New("usage: go run . [-seed N] update|table|objects")
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

// update rewrites the committed table and sample.
func update() error {
	table, err := generateTable()
	if err != nil {
		return err
	}
	sample, err := generateSample()
	if err != nil {
		return err
	}

	if err := os.WriteFile(tablePath, table, 0o644); err != nil {
		return err
	}
	return os.WriteFile(samplePath, sample, 0o644)
}

func printTable() error {
	table, err := generateTable()
	if err != nil {
		return err
	}
	_, err = os.Stdout.Write(table)
	return err
}

// printObjects prints one object of every kind, in every form in which it can be stored.
func printObjects(seed uint64) error {
	out := bufio.NewWriter(os.Stdout)
	for _, kind := range allKinds() {
		if err := writeCase(out, kind, seed, allForms()); err != nil {
			return err
		}
	}
	return out.Flush()
}
