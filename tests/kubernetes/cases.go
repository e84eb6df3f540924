// Writes the test cases, one line of JSON for each object.

package main

import (
	"bytes"
	cryptorand "crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apiserver/pkg/storage/value/compression"
)

// sampleKinds have every special type of the table between them.
var sampleKinds = []string{
	"apiregistration.k8s.io/v1beta1.APIService",
	"apps/v1.ControllerRevision",
	"certificates.k8s.io/v1.CertificateSigningRequest",
	"coordination.k8s.io/v1.Lease",
	"example.com/v1.Widget",
	"v1.Pod",
}

type testCase struct {
	// Kind is also the name of the object.
	Kind     string          `json:"kind"`
	Expected json.RawMessage `json:"expected"`
	Stored   []storedValue   `json:"stored"`
}

type storedValue struct {
	Form  string `json:"form"`
	Key   string `json:"key"`
	Value []byte `json:"value"`
}

func writeCase(out io.Writer, kind schema.GroupVersionKind, seed uint64, forms []form) error {
	name := kindName(kind)
	stored, served, err := newObject(kind, seed)
	if err != nil {
		return fmt.Errorf("cannot build %s: %w", name, err)
	}
	expected, err := runtime.Encode(jsonSerializer, served)
	if err != nil {
		return fmt.Errorf("cannot encode %s: %w", name, err)
	}

	result := testCase{Kind: name, Expected: expected}
	for _, form := range forms {
		if form.format == "protobuf" && !hasProtobuf(kind) {
			continue
		}
		key := fmt.Sprintf("/registry/objects/%s/%s", form, strings.ReplaceAll(name, "/", "."))
		value, err := form.encode(stored, key)
		if err != nil {
			return fmt.Errorf("cannot encode %s as %s: %w", name, form, err)
		}
		result.Stored = append(result.Stored, storedValue{form.String(), key, value})
	}
	return json.NewEncoder(out).Encode(result)
}

// generateSample returns a Secret in every form, and a few other kinds in each format.
func generateSample() ([]byte, error) {
	// Fixed nonces keep the committed file unchanged if the objects are.
	cryptorand.Reader = rand.NewChaCha8([32]byte{})
	compactForms := slices.DeleteFunc(allForms(), func(f form) bool {
		return f.compression == compression.AlgorithmNone || f.provider != "identity"
	})

	var out bytes.Buffer
	for _, kind := range allKinds() {
		var err error
		if kindName(kind) == "v1.Secret" {
			err = writeCase(&out, kind, 0, allForms())
		} else if slices.Contains(sampleKinds, kindName(kind)) {
			err = writeCase(&out, kind, 0, compactForms)
		}
		if err != nil {
			return nil, err
		}
	}
	return out.Bytes(), nil
}
