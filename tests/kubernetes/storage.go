// Serializes, compresses and encrypts an object as an API server does before it writes to etcd.

package main

import (
	"context"
	"crypto/aes"
	"fmt"

	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/apimachinery/pkg/runtime/serializer/cbor"
	"k8s.io/apimachinery/pkg/runtime/serializer/json"
	"k8s.io/apimachinery/pkg/runtime/serializer/protobuf"
	"k8s.io/apiserver/pkg/storage/value"
	"k8s.io/apiserver/pkg/storage/value/compression"
	aestransformer "k8s.io/apiserver/pkg/storage/value/encrypt/aes"
	"k8s.io/apiserver/pkg/storage/value/encrypt/identity"
	"k8s.io/apiserver/pkg/storage/value/encrypt/secretbox"
)

// secret is the key named key1 of every provider in encryption.yaml.
var secret = []byte("0123456789abcdef0123456789abcdef")

var (
	protobufSerializer = protobuf.NewSerializer(scheme, scheme)
	jsonSerializer     = json.NewSerializerWithOptions(
		json.DefaultMetaFactory, scheme, scheme, json.SerializerOptions{},
	)
	serializers = map[string]runtime.Encoder{
		"protobuf": protobufSerializer,
		"json":     jsonSerializer,
		"cbor":     cbor.NewSerializer(scheme, scheme),
	}
)

// form is one way to store an object.
type form struct {
	format      string
	compression compression.Algorithm
	provider    string
}

func allForms() []form {
	algorithms := []compression.Algorithm{compression.AlgorithmNone, compression.AlgorithmDeflate}
	var forms []form
	for _, format := range []string{"protobuf", "json", "cbor"} {
		for _, algorithm := range algorithms {
			for _, provider := range []string{"identity", "aescbc", "aesgcm", "secretbox"} {
				forms = append(forms, form{format, algorithm, provider})
			}
		}
	}
	return forms
}

func (f form) String() string {
	return fmt.Sprintf("%s-%s-%s", f.format, f.compression, f.provider)
}

// encode returns the value that an API server writes to the etcd key.
func (f form) encode(object runtime.Object, key string) ([]byte, error) {
	serialized, err := runtime.Encode(serializers[f.format], object)
	if err != nil {
		return nil, err
	}
	rule := compression.Rule{Algorithm: f.compression}
	storage := compression.WithCompression(newProvider(f.provider), rule, schema.GroupResource{})
	return storage.TransformToStorage(context.Background(), serialized, value.DefaultContext(key))
}

func newProvider(name string) value.Transformer {
	var transformer value.Transformer
	switch name {
	case "aescbc":
		transformer = aestransformer.NewCBCTransformer(must(aes.NewCipher(secret)))
	case "aesgcm":
		transformer = must(aestransformer.NewGCMTransformer(must(aes.NewCipher(secret))))
	case "secretbox":
		transformer = secretbox.NewSecretboxTransformer([32]byte(secret))
	default:
		return identity.NewEncryptCheckTransformer()
	}
	prefix := []byte("k8s:enc:" + name + ":v1:key1:")
	return value.NewPrefixTransformers(
		nil, value.PrefixTransformer{Prefix: prefix, Transformer: transformer},
	)
}
