// Derives the messages of the table from the Go types of the kinds.

package main

import (
	"cmp"
	"encoding/json"
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"strings"

	"k8s.io/apimachinery/pkg/api/resource"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/util/intstr"
)

// specialTypes are those whose JSON is not an object with their fields.
var specialTypes = map[reflect.Type]string{
	reflect.TypeFor[metav1.Time]():          "time",
	reflect.TypeFor[metav1.MicroTime]():     "microtime",
	reflect.TypeFor[metav1.FieldsV1]():      "json",
	reflect.TypeFor[runtime.RawExtension](): "json",
	reflect.TypeFor[resource.Quantity]():    "quantity",
	reflect.TypeFor[intstr.IntOrString]():   "intorstring",
}

type describer struct {
	// apiVersions has the API version of each Go package.
	apiVersions map[string]string
	messages    map[string]message
}

// describeKinds returns the messages of all kinds that are stored as protobuf.
func describeKinds() (map[string]message, error) {
	// The decoder reads the metadata of unknown kinds with this message.
	metadataOnly := reflect.TypeFor[metav1.PartialObjectMetadata]()
	roots := []reflect.Type{metadataOnly}
	d := describer{
		apiVersions: map[string]string{metadataOnly.PkgPath(): metav1.SchemeGroupVersion.String()},
		messages:    map[string]message{},
	}
	for _, kind := range allKinds() {
		if hasProtobuf(kind) {
			roots = append(roots, scheme.AllKnownTypes()[kind])
		}
	}
	for kind, goType := range scheme.AllKnownTypes() {
		if strings.HasPrefix(goType.PkgPath(), "k8s.io/api/") {
			d.apiVersions[goType.PkgPath()] = kind.GroupVersion().String()
		}
	}

	for _, root := range roots {
		if _, err := d.typeName(root); err != nil {
			return nil, err
		}
	}
	return d.messages, nil
}

// typeName returns the name of a type in the table, and adds its message if it has one.
func (d describer) typeName(goType reflect.Type) (string, error) {
	if name, isSpecial := specialTypes[goType]; isSpecial {
		return name, nil
	}
	if reflect.PointerTo(goType).Implements(reflect.TypeFor[json.Marshaler]()) {
		return "", fmt.Errorf("%s has its own JSON, which the decoder does not know", goType)
	}

	switch goType.Kind() {
	case reflect.Bool:
		return "bool", nil
	case reflect.Int32, reflect.Int64:
		return "int", nil
	case reflect.String:
		return "string", nil
	case reflect.Struct:
		return d.addMessage(goType)
	case reflect.Slice:
		if goType.Elem().Kind() == reflect.Uint8 {
			return "bytes", nil
		}
		if isStringsMessage(goType) {
			return "strings", nil
		}
	}
	return "", fmt.Errorf("the decoder does not know the type %s", goType)
}

// isStringsMessage reports whether protobuf wraps a list of strings in a message of its own.
func isStringsMessage(list reflect.Type) bool {
	_, isMessage := list.MethodByName("Marshal")
	return isMessage && list.Elem().Kind() == reflect.String
}

func (d describer) addMessage(goType reflect.Type) (string, error) {
	apiVersion, isKnown := d.apiVersions[goType.PkgPath()]
	if !isKnown {
		return "", fmt.Errorf("cannot find the API version of %s", goType)
	}
	name := apiVersion + "." + goType.Name()
	if _, exists := d.messages[name]; exists {
		return name, nil
	}

	d.messages[name] = message{}
	for field := range goType.Fields() {
		// The envelope has the type.
		if field.Type == reflect.TypeFor[metav1.TypeMeta]() {
			continue
		}
		number, words, err := d.describeField(field, apiVersion)
		if err != nil {
			return "", fmt.Errorf("%s.%s: %w", name, field.Name, err)
		}
		d.messages[name][number] = words
	}
	return name, nil
}

func (d describer) describeField(
	field reflect.StructField, apiVersion string,
) (int, []string, error) {
	_, afterWireType, _ := strings.Cut(field.Tag.Get("protobuf"), ",")
	digits, _, _ := strings.Cut(afterWireType, ",")
	number, err := strconv.Atoi(digits)
	if err != nil {
		return 0, nil, fmt.Errorf("cannot find the field number: %w", err)
	}

	shape, item := splitShape(field.Type)
	itemName, err := d.typeName(item)
	if err != nil {
		return 0, nil, err
	}

	options := strings.Split(field.Tag.Get("json"), ",")
	jsonName := cmp.Or(options[0], field.Name)
	if options[0] == "" && field.Anonymous {
		jsonName = "-"
	}
	words := []string{jsonName, shape + strings.TrimPrefix(itemName, apiVersion+".")}
	if slices.Contains(options[1:], "omitzero") {
		words = append(words, "omitzero")
	} else if slices.Contains(options[1:], "omitempty") {
		words = append(words, "omitempty")
	}
	return number, words, nil
}

// splitShape returns the table's prefix for a pointer, a list or a map, and the type inside it.
func splitShape(goType reflect.Type) (string, reflect.Type) {
	switch goType.Kind() {
	case reflect.Pointer:
		return "*", goType.Elem()
	case reflect.Map:
		return "{}", goType.Elem()
	case reflect.Slice:
		if goType.Elem().Kind() != reflect.Uint8 && !isStringsMessage(goType) {
			return "[]", goType.Elem()
		}
	}
	return "", goType
}
