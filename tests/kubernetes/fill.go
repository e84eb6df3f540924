// Fills objects with values: either every field, or a seeded random choice that includes zeros.

package main

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"math"
	"math/rand/v2"
	"reflect"
	"time"

	crdv1 "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	cbor "k8s.io/apimachinery/pkg/runtime/serializer/cbor/direct"
	"k8s.io/apimachinery/pkg/util/intstr"
)

const (
	// maxRecursion limits how often a type, such as a CRD's schema, is nested in itself.
	maxRecursion     = 2
	maxDocumentDepth = 3
	maxItems         = 2
)

var (
	oddStrings = []string{"", "no", "0777", "a\nb\n", "\"\\<&>", "\x00\x1b", "ü€😀\u2028", "null"}
	oddInts    = []int64{0, -1, 24, 256, 1<<31 - 1, -1 << 31, math.MaxInt64, math.MinInt64}
	oddFloats  = []float64{0, 2, 1.5, -0.1, 65504, 1e15, 1e21, 0x1p-24, math.MaxFloat64}
	quantities = []string{"0", "100m", "1Gi", "-5", "1e3", "12345678901234567890", "1n"}
)

type filler struct {
	*rand.Rand
	setsEveryField bool
	// nesting counts the enclosing structs of each type.
	nesting map[reflect.Type]int
}

// newFiller returns a filler whose values do not depend on which other kinds exist.
func newFiller(name string, seed uint64) *filler {
	source := rand.NewChaCha8(sha256.Sum256(fmt.Append(nil, name, seed)))
	return &filler{rand.New(source), seed == 0, map[reflect.Type]int{}}
}

// sometimes is true for one call in four, unless every field is to be set.
func (f *filler) sometimes() bool {
	return !f.setsEveryField && f.IntN(4) == 0
}

func (f *filler) itemCount() int {
	if f.setsEveryField {
		return 1
	}
	return f.IntN(maxItems + 1)
}

func pick[T any](f *filler, choices []T) T {
	return choices[f.IntN(len(choices))]
}

func (f *filler) fill(value reflect.Value) {
	if f.sometimes() || f.fillSpecial(value.Addr().Interface()) {
		return
	}

	switch value.Kind() {
	case reflect.Bool:
		value.SetBool(true)
	case reflect.Int32, reflect.Int64:
		value.SetInt(f.integer())
	case reflect.Float64:
		value.SetFloat(f.float())
	case reflect.String:
		value.SetString(f.text())
	case reflect.Pointer:
		value.Set(f.newValue(value.Type().Elem()).Addr())
	case reflect.Slice:
		value.Set(reflect.MakeSlice(value.Type(), 0, 0))
		for range f.itemCount() {
			value.Set(reflect.Append(value, f.newValue(value.Type().Elem())))
		}
	case reflect.Map:
		value.Set(reflect.MakeMap(value.Type()))
		for range f.itemCount() {
			value.SetMapIndex(f.newValue(value.Type().Key()), f.newValue(value.Type().Elem()))
		}
	case reflect.Struct:
		f.fillStruct(value)
	default:
		panic(fmt.Sprintf("cannot fill a value of type %s", value.Type()))
	}
}

func (f *filler) newValue(goType reflect.Type) reflect.Value {
	value := reflect.New(goType).Elem()
	f.fill(value)
	return value
}

func (f *filler) fillStruct(value reflect.Value) {
	if f.nesting[value.Type()] == maxRecursion {
		return
	}
	f.nesting[value.Type()]++
	for _, field := range value.Fields() {
		f.fill(field)
	}
	f.nesting[value.Type()]--
}

// fillSpecial fills the types that do not allow arbitrary fields. It returns false for all others.
func (f *filler) fillSpecial(target any) bool {
	switch target := target.(type) {
	case *metav1.TypeMeta:
		// Only the outermost object stores its type.
	case *[]byte:
		*target = []byte(f.text() + "\xff\x00")
		if f.sometimes() {
			*target = []byte{}
		}
	case *metav1.Time:
		*target = metav1.NewTime(f.time().Truncate(time.Second))
	case *metav1.MicroTime:
		*target = metav1.NewMicroTime(f.time().Truncate(time.Microsecond))
	case *resource.Quantity:
		*target = resource.MustParse(pick(f, quantities))
	case *intstr.IntOrString:
		*target = pick(f, []intstr.IntOrString{
			intstr.FromInt32(int32(f.integer())), intstr.FromString(f.text()),
		})
	case *metav1.FieldsV1:
		target.SetRawBytes(must(json.Marshal(map[string]any{"f:" + f.text(): struct{}{}})))
	case *runtime.RawExtension:
		target.Raw = must(json.Marshal(f.document(0)))
		if f.sometimes() {
			target.Raw = append([]byte{0xd9, 0xd9, 0xf7}, must(cbor.Marshal(f.document(0)))...)
		}
	case *crdv1.JSON:
		target.Raw = must(json.Marshal(f.document(0)))
	default:
		return false
	}
	return true
}

func (f *filler) text() string {
	if f.sometimes() {
		return pick(f, oddStrings)
	}
	return fmt.Sprintf("s%d", f.IntN(1000))
}

func (f *filler) integer() int64 {
	if f.sometimes() {
		return pick(f, oddInts)
	}
	return 1 + f.Int64N(100_000)
}

func (f *filler) float() float64 {
	if f.sometimes() {
		return pick(f, oddFloats)
	}
	return f.NormFloat64()
}

func (f *filler) time() time.Time {
	if f.sometimes() {
		return time.Unix(pick(f, []int64{0, -1, 253402300799}), 0)
	}
	return time.Unix(f.Int64N(1<<32), f.Int64N(1e9))
}

// document returns schemaless content with every type of JSON value.
func (f *filler) document(depth int) map[string]any {
	document := map[string]any{
		f.text(): f.text(),
		"list":   []any{f.integer(), f.float(), pick(f, oddFloats), f.IntN(2) == 0, nil, []any{}},
		"empty":  map[string]any{},
	}
	if depth < maxDocumentDepth && f.IntN(2) == 0 {
		document["nested"] = f.document(depth + 1)
	}
	return document
}

// must is for errors that only a mistake in this program can cause.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
